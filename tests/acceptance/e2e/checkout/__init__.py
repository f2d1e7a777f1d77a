"""The checkout example as three services on RocketMQ, with kills and late payments."""
