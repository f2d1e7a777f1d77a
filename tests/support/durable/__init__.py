"""A service with subscribers, timers and a saga, and its fixtures."""
