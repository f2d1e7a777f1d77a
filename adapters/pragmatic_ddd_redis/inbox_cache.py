"""A cache of recently handled events that all processes of a service share."""

import contextlib
import datetime as dt
import functools
from collections.abc import Iterator
from typing import Self

import attrs
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from pragmatic_ddd.application.configuration.urls import ENCODE_AMPERSAND, options_after_password
from pragmatic_ddd.application.inputs.arguments import (
    RedactedValueError,
    check_type,
    non_blank,
    of_type,
)
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_redis.errors import describe, is_from_replica
from pragmatic_ddd_redis.server_address import url_for_redis_py

_MILLISECOND = dt.timedelta(milliseconds=1)
_A_DAY = dt.timedelta(days=1)
_TIMEOUT = dt.timedelta(milliseconds=200)


@attrs.define(eq=False)
class RedisInboxCache:
    """Caches handled events in Redis, in front of an inbox. Safe across threads and processes.

    ::

        cache = RedisInboxCache.at("redis://127.0.0.1:6379/0", namespace="shipping")
        inbox = CachedInbox(inbox=SqlAlchemyInbox(sessions), cache=cache)

    There is one key per event and subscriber, written after the commit. If it expires or is
    evicted, the inbox decides.

    Attributes:
        client: A client with a timeout and without retries, such as ``at`` creates.
        namespace: The key prefix; use one per inbox database. Change it to invalidate the cache,
            which is required if that database has lost commits.
        keep: The time to live of a key.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: ``namespace`` is blank, or ``keep`` is less than a millisecond.
    """

    client: redis.Redis = attrs.field(validator=of_type(redis.Redis), repr=False)
    namespace: str = attrs.field(validator=non_blank(), kw_only=True)
    keep: dt.timedelta = attrs.field(
        default=_A_DAY, validator=[of_type(dt.timedelta), attrs.validators.ge(_MILLISECOND)]
    )

    @classmethod
    def at(
        cls,
        url: str,
        *,
        namespace: str,
        keep: dt.timedelta = _A_DAY,
        timeout: dt.timedelta = _TIMEOUT,
    ) -> Self:
        """Create a cache with its own client.

        Args:
            url: A URL such as ``redis://host:6379/0``. It may include credentials, and the
                options of ``Redis.from_url``.
            namespace: The key prefix.
            keep: The time to live of a key.
            timeout: The timeout for connecting and for each reply.

        Raises:
            TypeError: An argument has the wrong type.
            ValueError: The URL or another argument is invalid.
        """
        if not isinstance(url, str):  # check_type would show bytes, which may hold a password
            raise TypeError(f"url must be a str, got {type(url).__name__}")
        check_type("timeout", timeout, dt.timedelta)
        return cls(_client(url, timeout.total_seconds()), namespace=namespace, keep=keep)

    def is_known(self, subscriber: str, message_id: str) -> bool:
        with self._translated():
            return bool(self.client.exists(self._key(subscriber, message_id)))

    def note(self, subscriber: str, message_id: str) -> None:
        milliseconds = self.keep // _MILLISECOND
        with self._translated():
            self.client.set(self._key(subscriber, message_id), b"", px=milliseconds)

    def close(self) -> None:
        """Disconnect; a later call connects again."""
        self.client.close()

    def _key(self, subscriber: str, message_id: str) -> str:
        # With the length, no two pairs have the same key.
        return f"{self.namespace}:{len(subscriber)}:{subscriber}:{message_id}"

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        try:
            yield
        except (redis.RedisError, OSError) as error:
            if is_from_replica(error):  # a demoted master keeps its connections open
                with contextlib.suppress(TypeError):  # older blocking pools lack the argument
                    self.client.connection_pool.disconnect(inuse_connections=False)
            raise InfrastructureError(f"Redis: {describe(error)}") from error


def _client(url: str, timeout_seconds: float) -> redis.Redis:
    create = functools.partial(
        redis.Redis.from_url,
        url_for_redis_py(url),
        socket_timeout=timeout_seconds,
        socket_connect_timeout=timeout_seconds,
        retry=Retry(NoBackoff(), 0),
    )
    if not options_after_password(url):
        return create()
    with contextlib.suppress(TypeError, ValueError, redis.RedisError):  # they quote the option
        client = create()
        pool = client.connection_pool
        pool.connection_class(**pool.connection_kwargs)  # checks the options without connecting
        return client
    raise RedactedValueError(f"url: {ENCODE_AMPERSAND}")
