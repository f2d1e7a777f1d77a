"""The catalogue of an application's events, and the formats in which it is exported."""
