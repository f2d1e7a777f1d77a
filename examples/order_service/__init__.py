"""A layered service that manages orders and publishes their events."""
