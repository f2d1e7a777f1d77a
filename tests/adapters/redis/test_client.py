"""Connections: what is known of commands after each kind of trouble, and how long that takes."""

import datetime as dt
import select
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis

from pragmatic_ddd_redis.client import RedisConnections
from pragmatic_ddd_redis.errors import CommandError, NoReplyError, NotSentError
from tests.support.shops.redis import a_config, connections, url_at
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("redis")

_TIMEOUT = dt.timedelta(milliseconds=300)


@pytest.fixture
def reached(gate: TcpGate) -> Iterator[RedisConnections]:
    reached = connections(a_config(url=url_at(gate.port), send_timeout=_TIMEOUT))
    yield reached
    reached.close()


def _lasts_no_longer_than(begun: float, timeouts: float) -> bool:
    return time.monotonic() - begun < timeouts * _TIMEOUT.total_seconds() + 0.5


def test_replies_are_in_command_order(reached: RedisConnections) -> None:
    answers = reached.exchange([("ECHO", "a"), ("NONSENSE",), ("ECHO", b"b"), ("ECHO", 7)])

    assert (answers[0], *answers[2:]) == (b"a", b"b", b"7")
    assert isinstance(answers[1], redis.ResponseError)


def test_execute_raises_an_error_reply(reached: RedisConnections) -> None:
    with pytest.raises(CommandError, match="unknown command"):
        reached.execute("NONSENSE")

    assert reached.execute("PING") == b"PONG"


def test_without_a_server_nothing_is_sent(reached: RedisConnections, gate: TcpGate) -> None:
    assert reached.execute("PING") == b"PONG"
    with gate.shut():
        begun = time.monotonic()
        with pytest.raises(NotSentError, match="ConnectionError"):
            reached.execute("PING")
        assert _lasts_no_longer_than(begun, 1)

    assert reached.execute("PING") == b"PONG"


def test_a_dropped_idle_connection_is_reopened_before_sending(
    reached: RedisConnections, gate: TcpGate
) -> None:
    """Before anything is sent: else a restart of the server would cost an unconfirmed event."""
    for _ in range(5):
        assert reached.execute("PING") == b"PONG"
        connection: Any = reached._idle[-1]
        gate.cut()
        news, _, _ = select.select([connection._sock], [], [], 10)
        assert news


def test_an_unresponsive_server_costs_one_timeout_per_command(
    reached: RedisConnections, gate: TcpGate
) -> None:
    reached.execute("PING")
    with gate.silent():
        begun = time.monotonic()
        with pytest.raises(NoReplyError, match="in time"):
            reached.execute("PING")
        assert _lasts_no_longer_than(begun, 1)
        with pytest.raises(NotSentError):  # a new connection, whose greeting is not answered
            reached.execute("SELECT", 0)
        assert _lasts_no_longer_than(begun, 2)

    assert reached.execute("PING") == b"PONG"


def test_replies_received_before_a_disconnect_are_attached_to_the_error(
    reached: RedisConnections, gate: TcpGate
) -> None:
    reached.execute("PING")
    with (
        gate.answering(at_most_bytes=2 * len(b"$1\r\na\r\n") + 3),
        pytest.raises(NoReplyError) as caught,
    ):
        reached.exchange([("ECHO", letter) for letter in "abcd"])

    assert caught.value.replies == (b"a", b"b")


def test_a_late_reply_is_not_returned_for_the_next_command(
    reached: RedisConnections, gate: TcpGate
) -> None:
    reached.execute("PING")
    with gate.silent(), pytest.raises(NoReplyError):
        reached.execute("ECHO", "late")

    assert reached.execute("ECHO", "next") == b"next"


def test_a_blocking_command_can_extend_its_deadline(reached: RedisConnections) -> None:
    further = dt.timedelta(milliseconds=500)
    until = reached.deadline(further)

    answer = reached.execute("BLPOP", "pragmatic-ddd:nothing-there", "0.5", until=until)

    assert answer is None


def test_a_closed_client_sends_nothing(reached: RedisConnections) -> None:
    reached.execute("PING")
    reached.close()

    with pytest.raises(NotSentError, match="shut down"):
        reached.execute("PING")


def test_a_non_redis_server_raises_not_sent_error() -> None:
    def answer_as_a_proxy(listener: socket.socket) -> None:
        with listener.accept()[0] as client:
            client.recv(4096)
            client.sendall(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as thread:
        listener.settimeout(10)
        thread.submit(answer_as_a_proxy, listener)

        with pytest.raises(NotSentError, match="503"):
            connections(a_config(url=url_at(listener.getsockname()[1]))).execute("PING")
