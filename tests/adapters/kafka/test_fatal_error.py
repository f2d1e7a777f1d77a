"""After a fatal error, the producer's client raises in every poll, even while it is closing."""

import threading

import pytest
from confluent_kafka import KafkaError, KafkaException

from pragmatic_ddd_kafka.client import producer_properties
from pragmatic_ddd_kafka.producer import ProducerConnection
from tests.support.shops.kafka import a_config, eventually, unique

NOBODY = "127.0.0.1:1"


def fatal() -> KafkaException:
    return KafkaException(
        KafkaError(KafkaError.CLUSTER_AUTHORIZATION_FAILED, "no id for you", fatal=True)
    )


class FailedClient:
    """Stands for a client that no broker of the tests can be brought to make at the right time."""

    def poll(self, _: float) -> None:
        raise fatal()

    def purge(self) -> None:
        pass


@pytest.mark.parametrize("is_ended_first", [False, True])
def test_fatal_producer_error_is_logged_once_and_stops_the_client(
    caplog: pytest.LogCaptureFixture, *, is_ended_first: bool
) -> None:
    name = unique("fails")
    properties = producer_properties(a_config(bootstrap_servers=NOBODY))
    connection = ProducerConnection(properties, name)

    if is_ended_first:
        connection.end()
    connection._client = FailedClient()  # type: ignore[assignment]
    eventually(lambda: connection.is_broken)
    connection.end()

    # An exception that it ends with fails this test.
    eventually(lambda: name not in {thread.name for thread in threading.enumerate()})
    told = [record for record in caplog.records if "no id for you" in record.getMessage()]
    assert len(told) == 1
    assert not any(record.exc_info for record in caplog.records)
