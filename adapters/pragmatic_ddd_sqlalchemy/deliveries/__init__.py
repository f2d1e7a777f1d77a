"""Stores, claims and completes the deliveries of subscribers."""
