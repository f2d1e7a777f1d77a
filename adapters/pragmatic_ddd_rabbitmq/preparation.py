"""Declares or checks a group's topology before it is consumed, and explains what is wrong."""

from typing import Final

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd_rabbitmq.client import BrokerLink
from pragmatic_ddd_rabbitmq.errors import (
    ACCESS_REFUSED,
    NOT_FOUND,
    PRECONDITION_FAILED,
    LinkLostError,
)
from pragmatic_ddd_rabbitmq.topology import (
    DEFAULT_DELIVERY_LIMIT,
    FIRST_WITH_DELIVERY_LIMIT,
    NAME_CLASH_FIX,
    GroupTopology,
    TopologyMode,
    delivery_limit_policy,
    exists,
    is_name_clash,
)

_misuse = MisuseLog(__name__)

_FIRST_WITH_SAFE_QUORUM_QUEUES: Final = (3, 10)
_HINTS: Final = {
    ACCESS_REFUSED: (
        "grant the user this permission, or create the topology separately and set "
        "rabbitmq.topology = trust"
    ),
    NOT_FOUND: "create it, or set rabbitmq.topology = declare",
    PRECONDITION_FAILED: (
        "it exists with different arguments; delete it, or change the group or the setting"
    ),
}


@attrs.frozen(kw_only=True)
class GroupPreparation:
    """Declares or checks a group's topology on each new consumer connection."""

    topology: GroupTopology
    mode: TopologyMode

    def prepare(self, link: BrokerLink, deadline: float) -> int | None:
        """Return the broker's default delivery limit if it may apply to the consumed queues.

        Raises:
            LinkLostError: The topology is missing, different or forbidden. The link is closed.
        """
        is_quorum = self.topology.queue_type == "quorum"
        has_limit = is_quorum and link.server_version >= FIRST_WITH_DELIVERY_LIMIT
        limit = DEFAULT_DELIVERY_LIMIT if has_limit else None
        if self.mode is TopologyMode.TRUST:
            return limit
        try:
            self._check_version(link)
            with link.synchronous(deadline) as channel:
                if self.mode is TopologyMode.CHECK:
                    self.topology.check(channel)
                    return limit
                limited = self.topology.declare(channel, lift_delivery_limit=has_limit)
        except LinkLostError as lost:
            raise LinkLostError(f"{lost}{_hint(lost)}", lost.code) from lost
        if limited:
            self._warn_of_delivery_limit(limited, link.connection.virtual_host)
        return limit if set(limited) & set(self.topology.queues) else None

    def check_unused_queues(self, link: BrokerLink, deadline: float) -> None:
        """Check that the group has no queues left from a different ``rabbitmq.queues`` value.

        Raises:
            LinkLostError: Such a queue exists, or the broker did not respond. The link is closed.
        """
        if self.mode is not TopologyMode.DECLARE:
            return
        for queue in self.topology.unused_queues:
            with link.synchronous(deadline) as channel:
                is_left = exists(channel, "queue", queue)
            if is_left:
                reason = (
                    f"queue {queue!r} exists, but group {self.topology.group!r} does not consume "
                    f"it with rabbitmq.queues = {self.topology.queue_count}, so its events would "
                    f"never be handled; drain and delete it, or use another consumer group"
                )
                link.fail(LinkLostError(reason))
                raise LinkLostError(reason)

    def _warn_of_delivery_limit(self, queues: list[str], virtual_host: str) -> None:
        _misuse.always("broker-delivery-limit").warn(
            "queues %s were declared without x-delivery-limit, so RabbitMQ removes a message, "
            "even a dead letter, that is requeued more than %s times. If they have a policy, "
            "make sure that it sets delivery-limit. Otherwise run: %s",
            ", ".join(queues),
            DEFAULT_DELIVERY_LIMIT,
            delivery_limit_policy(self.topology.group, queues, virtual_host),
        )

    def _check_version(self, link: BrokerLink) -> None:
        version = link.server_version
        if self.topology.queue_type == "quorum" and version < _FIRST_WITH_SAFE_QUORUM_QUEUES:
            reason = (
                f"quorum queues need RabbitMQ 3.10 or newer for safe dead-lettering, got "
                f"{'.'.join(map(str, version))}; upgrade, or set rabbitmq.durability = classic"
            )
            link.fail(LinkLostError(reason))
            raise LinkLostError(reason)


def _hint(lost: LinkLostError) -> str:
    if is_name_clash(lost.reason):
        return f"; {NAME_CLASH_FIX}"
    if "x-consistent-hash" in lost.reason:
        return "; enable the plugin rabbitmq_consistent_hash_exchange"
    hint = _HINTS.get(lost.code)
    return f"; {hint}" if hint else ""
