"""Measures a consumer group's lag, without joining the group or committing an offset."""

import time

from confluent_kafka import KafkaError, KafkaException

from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd_kafka.topic_reader import TopicReader


def lag_of(reader: TopicReader, auto_offset_reset: str) -> ConsumerLag:
    """Return the lag of the reader's group on its topic, or raise ``KafkaException``."""
    unread = uncommitted(reader, auto_offset_reset)
    try:
        first = reader.first_records({number: offsets.start for number, offsets in unread.items()})
    except KafkaException as error:
        if error.args[0].code() != KafkaError.TOPIC_AUTHORIZATION_FAILED:
            raise
        return ConsumerLag(topic=reader.topic, messages=sum(map(len, unread.values())))
    # The offsets of a partition without a further record belong to transaction markers.
    records = [record for record in first.values() if record is not None]
    ages = [time.time() - record.timestamp_ms / 1000 for record in records if record.timestamp_ms]
    return ConsumerLag(
        topic=reader.topic,
        messages=sum(len(unread[record.partition]) for record in records),
        oldest_seconds=max(0.0, *ages) if ages else None,
    )


def uncommitted(reader: TopicReader, auto_offset_reset: str) -> dict[int, range]:
    """Return the offsets that the group has yet to read, for each partition that has any."""
    if not (retained := reader.offsets()):
        return {}
    unread = {}
    for partition, committed in reader.committed(retained).items():
        offsets = retained[partition]  # a running group may have passed its end meanwhile
        if committed in offsets:
            unread[partition] = range(committed, offsets.stop)
        elif committed < offsets.start and auto_offset_reset == "earliest":
            unread[partition] = offsets
    return unread
