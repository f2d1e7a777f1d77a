"""Change data capture with real writers, Kafka Connect workers and a consumer."""
