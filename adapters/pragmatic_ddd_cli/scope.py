"""The rows that ``list``, ``replay`` and ``skip`` cover: the outbox's, and the subscribers'."""

from collections.abc import Collection

import attrs

from pragmatic_ddd_cli.targets import Target
from pragmatic_ddd_cli.terminal import USAGE_ERROR, CommandError
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, OutboxOperations
from pragmatic_ddd_sqlalchemy.operations.delivery_search import DeliverySearch
from pragmatic_ddd_sqlalchemy.operations.status import recorded_destination

_NARROW_DOWN = "pass the --table and the --group of one service, or --outbox, or --subscriber"


@attrs.frozen
class Scope:
    """Where a command looks for messages.

    Attributes:
        source: The subscriber that ``--subscriber`` names, or else the outbox.
        deliveries: The subscribers' rows, unless they are left out or cannot be read.
        is_denied: Whether there may be such rows, which the user may not read.
    """

    source: OutboxOperations | DeliveryOperations
    deliveries: DeliverySearch | None = None
    is_denied: bool = False

    @property
    def outbox(self) -> OutboxOperations | None:
        """The outbox, unless ``--subscriber`` leaves it out."""
        return self.source if isinstance(self.source, OutboxOperations) else None


def scope_of(
    target: Target,
    subscriber: str | None = None,
    group: str | None = None,
    *,
    only_outbox: bool = False,
) -> Scope:
    """Return what the options select, or raise if they conflict or name nothing."""
    if only_outbox:
        if subscriber is not None or group is not None:
            raise CommandError("--outbox excludes --subscriber and --group", USAGE_ERROR)
        return Scope(target.operations)
    if subscriber is not None:
        named = target.subscribers(group).named(subscriber)
        return Scope(named, DeliverySearch(target.subscribers(named.group), subscriber))
    subscribers = target.subscribers(group)
    if group is not None and not subscribers._known(UNFINISHED):  # noqa: SLF001
        raise CommandError(f"found no subscriber in group {group!r}")
    if not target.jobs()._is_denied():  # noqa: SLF001
        return Scope(target.operations, DeliverySearch(subscribers))
    # MySQL also denies access to a table that does not exist, as with an outbox wired by hand.
    destination = recorded_destination(target.operations.store)
    return Scope(target.operations, is_denied=destination is None or destination.group is not None)


def check_one_service(target: Target, groups: Collection[str]) -> None:
    """Raise ``CommandError`` if a change of the outbox and these groups spans several services."""
    if not groups:
        return
    if target.app is not None:
        own_group = target.app.subscribers.group
    elif (destination := recorded_destination(target.operations.store)) is not None:
        own_group = destination.group
    else:
        return
    if others := set(groups) - {own_group}:
        outbox = target.operations.store.table.name
        owner = "is wired by hand" if own_group is None else f"belongs to group {own_group}"
        raise CommandError(
            f"group {min(others)} does not belong to outbox {outbox}, which {owner}, so nothing "
            f"was changed: {_NARROW_DOWN}",
            USAGE_ERROR,
        )
