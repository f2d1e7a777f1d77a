"""The positions of an application's consumer, which its database holds (ADR 0048)."""
