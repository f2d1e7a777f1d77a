"""Records the events that librocketmq has sent, which shows the sender that a run has used."""

from pathlib import Path

from pragmatic_ddd_rocketmq import producer
from pragmatic_ddd_rocketmq.messages import tag_of
from tests.acceptance.e2e.model import OrderChanged


def record_native_sends(log: Path) -> None:
    """Append an order event's key to the log whenever the library returns its confirmation."""
    send_with_library = producer.attempt
    order_tag = tag_of(OrderChanged.event_type)

    def send_and_record(library, handle, message, name_servers):
        receipt = send_with_library(library, handle, message, name_servers)
        if message.tag == order_tag:
            with log.open("a") as file:
                file.write(f"{message.key}\n")
        return receipt

    producer.attempt = send_and_record


def count_native_sends(log: Path) -> int:
    """Return the number of distinct events in the log."""
    return len(set(log.read_text().split())) if log.exists() else 0
