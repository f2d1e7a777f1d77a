"""The ``subscribers`` check of ``pragmatic-ddd doctor``: delays and shared inbox names."""

import functools
from collections.abc import Callable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd.application.arguments import offers
from pragmatic_ddd.application.capabilities import ILimitsDelays
from pragmatic_ddd.application.events.delays import DelayLimitation
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import Delivery, IConfigurationSource
from pragmatic_ddd_app.inbox_groups import InboxUse
from pragmatic_ddd_app.subscribers import Subscription
from pragmatic_ddd_sqlalchemy.operations.checks import DatabaseChecks
from pragmatic_ddd_sqlalchemy.operations.server_checks import Problem, warning

_DELAY_KEYS = (
    *("event.local.delay", "kafka.delay", "rabbitmq.delay", "redis.delay"),
    *("rocketmq.default-delay-level", "rocketmq-grpc.delay"),
)


def delay_problems(
    subscriptions: Sequence[Subscription], manager: object, settings: IConfigurationSource
) -> Iterator[Problem]:
    """Find the delayed subscribers that may run early."""
    limitation = manager.delay_limitation if offers(manager, ILimitsDelays) else None
    if not isinstance(limitation, DelayLimitation):
        return
    fix = limitation.fix
    unread = [key for key in _DELAY_KEYS if key not in limitation.effect and settings.get(key)]
    if unread:
        fix += f"; {type(manager).__name__} does not read {' or '.join(unread)}"
    delayed = [one.name for one in subscriptions if one.delivery is Delivery.DELAYED]
    for problem in limitation.problems(delayed):
        yield warning(problem, fix)


def inbox_problems(uses: Sequence[InboxUse], database: DatabaseChecks) -> Iterator[Problem]:
    """Find the inbox names that another group uses, and the rows that a namespace leaves behind."""
    found: dict[Problem, None] = {}  # a watermark subscriber uses two tables

    def find(use: InboxUse, connection: sa.Connection) -> None:
        found.update(dict.fromkeys(use.problems(connection)))

    def read(work: Callable[[sa.Connection], object]) -> None:
        database.read(lambda connection: [work(connection)])

    for use in uses:
        try:
            use.run(functools.partial(find, use), read)
        except OutboxStoreError:
            raise
        except Exception as error:  # a custom session factory may raise anything
            if use.begin is None:
                raise
            raise OutboxStoreError(f"{type(error).__name__}: {error}") from error
    yield from found
