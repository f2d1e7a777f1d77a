"""What a service declares: subscribers, sagas and recurring events."""
