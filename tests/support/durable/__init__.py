"""A service with durable subscribers, timers and a saga, and its fixtures."""
