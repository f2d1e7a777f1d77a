"""Checks that the brokers accept a consumer's account.

The native consumer starts with a wrong secret or without permission, receives nothing, and reports
it only in its own log file. Reading the group's offset needs the same access as consuming.
"""

import logging
import threading
from collections.abc import Sequence

import attrs

from pragmatic_ddd_rocketmq.credentials import Credentials
from pragmatic_ddd_rocketmq.errors import RocketMqStartError
from pragmatic_ddd_rocketmq.name_server import NameServers
from pragmatic_ddd_rocketmq.remoting import request
from pragmatic_ddd_rocketmq.routes import NoRouteError, fetch_route

_logger = logging.getLogger(__name__)

_QUERY_CONSUMER_OFFSET = 14
_NO_PERMISSION = 16
_TIMEOUT_SECONDS = 3.0
_INTERVAL_SECONDS = 30.0


@attrs.define(eq=False, kw_only=True)
class ConsumerAccess:
    """Checks access at start and then periodically, because brokers and accounts change.

    Attributes:
        name_servers: Where routes are fetched.
        group: The consumer group.
        topics: The consumed topics.
        credentials: The account, if any.
    """

    name_servers: NameServers
    group: str
    topics: Sequence[str]
    credentials: Credentials | None
    _stopped: threading.Event = attrs.field(factory=threading.Event, init=False, repr=False)

    def start(self) -> None:
        """Check now, and keep checking until ``stop``. An unreachable server is only logged.

        Raises:
            RocketMqStartError: Every broker that responded denied access to every topic.
        """
        results = self._check()
        if results and all(results):
            raise RocketMqStartError(results[0])
        _log_denials(results)
        threading.Thread(target=self._run, name="rocketmq-access", daemon=True).start()

    def stop(self) -> None:
        """Stop checking."""
        self._stopped.set()

    def _run(self) -> None:
        while not self._stopped.wait(_INTERVAL_SECONDS):
            _log_denials(self._check())

    def _check(self) -> list[str]:
        """Return a result per topic and responding broker: the denial, or an empty string."""
        results = []
        unreachable: set[tuple[str, int]] = set()
        for topic in self.topics:
            try:
                route = fetch_route(self.name_servers, topic, self.credentials)
            except NoRouteError as error:
                _logger.warning("consumer group %s: %s", self.group, error)
                continue
            for address in set(route.masters) - unreachable:
                try:
                    results.append(self._denial(address, topic))
                except (OSError, ValueError) as error:
                    unreachable.add(address)
                    _logger.warning(
                        "consumer group %s cannot reach broker %s: %r", self.group, address, error
                    )
        return results

    def _denial(self, address: tuple[str, int], topic: str) -> str:
        response = request(
            address,
            _QUERY_CONSUMER_OFFSET,
            {"consumerGroup": self.group, "topic": topic, "queueId": "0"},
            timeout_seconds=_TIMEOUT_SECONDS,
            credentials=self.credentials,
        )
        # ACL 1.0 reports a denial as a system error that names the exception.
        if response.code != _NO_PERMISSION and "AclException" not in response.remark:
            return ""
        return (
            f"broker {address[0]}:{address[1]} denied consumer group {self.group} access to topic "
            f"{topic} ({response.remark}); check rocketmq.access-key, rocketmq.secret-key and the "
            f"account's SUB permission for the topic and the group"
        )


def _log_denials(results: Sequence[str]) -> None:
    for denial in filter(None, results):
        _logger.error("%s", denial)
