"""Stores, claims and completes the deliveries of durable subscribers."""
