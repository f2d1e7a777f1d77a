"""The addresses of the servers. The defaults are those that `make services` starts."""

import os

SHOP = os.environ.get("SHOP_NAME", "sharded-shop")
BROKER_URL = os.environ.get("BROKER_URL", "rocketmq://127.0.0.1:9876")
SHARD_URLS = {
    "a": os.environ.get("SHARD_A_URL", "postgresql+psycopg://postgres@127.0.0.1:54329/shard_a"),
    "b": os.environ.get("SHARD_B_URL", "mysql+pymysql://test:test@127.0.0.1:33069/shard_b"),
}
ANALYTICS_URL = os.environ.get("ANALYTICS_URL", "sqlite:///analytics.db")
