"""Dead letters that are written directly to their topic, which needs no consumer."""

from pragmatic_ddd_rocketmq_remoting.queues import queues_of


def no_progress(_):
    pass


def ids(queue):
    return [letter.id for letter in queue.read()]


def plant(queue, *, queue_index=0, body=b'{"aggregate_id": "order-1"}', **changes):
    """Store a dead letter with the properties that commit 02920c7 wrote."""
    properties = {
        "ce_specversion": "1.0",
        "ce_id": "event-1",
        "ce_source": "/",
        "ce_type": "shop.order.paid",
        "ce_subject": "order-1",
        "__SHARDINGKEY": "order-1",
        "dead_letter_topic": "shop-events",
        "dead_letter_message_id": "7F0001",
        "dead_letter_queue": "0",
        "dead_letter_offset": "5",
        "dead_letter_attempts": "17",
        "dead_letter_error": "ValueError: größer",
        "dead_letter_at": "2026-01-02T03:04:05+00:00",
    }
    queues = queues_of(queue._client(), f"{queue.group}-dead-letter")
    queues[queue_index].append(body, properties | changes)
