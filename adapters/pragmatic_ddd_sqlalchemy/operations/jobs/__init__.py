"""Follows a job or event through the timers, the outbox and the deliveries."""
