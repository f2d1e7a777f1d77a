"""One of two RocketMQ brokers fails while the consumer is behind."""
