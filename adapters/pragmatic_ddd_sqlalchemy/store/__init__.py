"""The outbox table as an ``IOutboxStore``: inserts, claims, results and maintenance."""
