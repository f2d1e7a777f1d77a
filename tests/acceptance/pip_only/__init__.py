"""RocketMQ with pip alone, on releases 4 and 5, with and without ACLs."""
