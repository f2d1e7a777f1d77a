"""RocketMQ brokers fail under live traffic, and no consumer is restarted."""
