"""The cache of inboxes in Redis: what it promises, what it forgets, and what it costs when away."""

import datetime as dt
import os
import secrets
import socket
import time
from collections.abc import Iterator

import pytest

from pragmatic_ddd.application.inbox import CachedInbox
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports import Handling
from pragmatic_ddd.testing.inbox import an_arrival
from pragmatic_ddd.testing.inbox_cache import InboxCacheContract
from pragmatic_ddd_local import InMemoryInbox
from pragmatic_ddd_redis.inbox_cache import RedisInboxCache
from tests.support import servers
from tests.support.forked import fork

_A_MINUTE = dt.timedelta(minutes=1)


def _cache(namespace: str, keep: dt.timedelta = _A_MINUTE) -> RedisInboxCache:
    return RedisInboxCache.at(servers.redis_url(), namespace=namespace, keep=keep)


@pytest.mark.service("redis")
class TestContract(InboxCacheContract):
    @pytest.fixture
    def cache(self) -> Iterator[RedisInboxCache]:
        cache = _cache(f"test-{secrets.token_hex(6)}")
        yield cache
        cache.close()


@pytest.mark.service("redis")
def test_namespaces_are_isolated() -> None:
    name = f"test-{secrets.token_hex(6)}"
    writer, same, other = _cache(name), _cache(name), _cache(f"{name}:4")
    writer.note("ship", "1")

    assert same.is_known("ship", "1")
    assert not other.is_known("ship", "1")
    for cache in (writer, same, other):
        cache.close()


@pytest.mark.service("redis")
def test_entries_expire() -> None:
    cache = _cache(f"test-{secrets.token_hex(6)}", keep=dt.timedelta(milliseconds=30))
    cache.note("ship", "1")

    deadline = time.monotonic() + 10
    while cache.is_known("ship", "1"):
        assert time.monotonic() < deadline
    cache.close()


@pytest.mark.service("redis")
def test_the_cache_works_in_a_forked_child_and_its_parent() -> None:
    cache = _cache(f"test-{secrets.token_hex(6)}")
    cache.note("ship", "1")
    pid = fork()
    if not pid:
        os._exit(0 if cache.is_known("ship", "1") and not cache.is_known("ship", "2") else 1)

    assert cache.is_known("ship", "1")
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    cache.close()


@pytest.fixture
def silent_server() -> Iterator[int]:
    """Listen on a port, and never say anything."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


def test_an_unresponsive_server_times_out(silent_server: int) -> None:
    cache = RedisInboxCache.at(
        f"redis://:s3cret@127.0.0.1:{silent_server}/0",
        namespace="test",
        timeout=dt.timedelta(milliseconds=50),
    )
    begun = time.monotonic()

    with pytest.raises(InfrastructureError, match="Redis: ") as failure:
        cache.is_known("ship", "1")
    with pytest.raises(InfrastructureError, match="Redis: "):
        cache.note("ship", "1")

    assert time.monotonic() - begun < 5
    assert "s3cret" not in str(failure.value)
    assert "s3cret" not in repr(cache)
    cache.close()


def test_the_inbox_keeps_working_while_the_cache_is_unreachable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    cache = RedisInboxCache.at(f"redis://127.0.0.1:{port}/0", namespace="test")
    inbox = CachedInbox(inbox=InMemoryInbox(), cache=cache)

    answers = [inbox.handle(an_arrival(), lambda _: None) for _ in range(2)]

    assert answers == [Handling.HANDLED, Handling.REPEATED]
    cache.close()


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"namespace": " "}, ValueError),
        ({"namespace": None}, TypeError),
        ({"keep": dt.timedelta()}, ValueError),
        ({"keep": 5}, TypeError),
        ({"timeout": 5}, TypeError),
    ],
)
def test_invalid_arguments_are_rejected(given: dict[str, object], error: type[Exception]) -> None:
    with pytest.raises(error, match=next(iter(given))):
        RedisInboxCache.at("redis://127.0.0.1/0", **({"namespace": "test"} | given))  # type: ignore[arg-type]  # the point
