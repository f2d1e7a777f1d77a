"""The programs of ``test_read_back.py``."""

import gc
import os
import sys

from pragmatic_ddd_cdc.topic_reader import TopicReader
from pragmatic_ddd_kafka import KafkaConfig


def drop_the_reader_in_a_child(bootstrap_servers):
    config = KafkaConfig(bootstrap_servers=bootstrap_servers)
    reader = TopicReader(config, "shop", None)
    reader.ends(["absent"])
    if os.fork() == 0:
        reader.abandon()
        del reader
        gc.collect()
        sys.exit(0)
    print(os.wait()[1], reader.ends(["absent"]))
