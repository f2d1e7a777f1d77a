"""Session integration: collects the events of aggregates and stores them at commit."""
