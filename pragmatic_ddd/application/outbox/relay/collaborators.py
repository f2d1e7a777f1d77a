"""What an ``Application`` adds to its relay. A hand-wired relay has the defaults."""

from collections.abc import Callable

import attrs

from pragmatic_ddd.application.outbox.relay.copying import ICopier
from pragmatic_ddd.application.outbox.relay_progress import RelayProgress
from pragmatic_ddd.application.outbox.sending.own_work import NO_OWN_WORK, IOwnWork
from pragmatic_ddd.ports.outbox import IOutboxStore

# Takes the store with the relay's timeout and health check, and the relay's ``wake``.
CopierFactory = Callable[[IOutboxStore, Callable[[], None]], ICopier]


@attrs.frozen(kw_only=True, eq=False)
class RelayCollaborators:
    """The internal argument of ``OutboxRelay``.

    Attributes:
        checks_subscribers: Whether to warn if events reach no subscriber.
        polls_sooner: Whether to poll more often for five seconds after each message. It would take
            the rows of an eager publisher in the same process.
        has_backlog: Returns whether a new message would wait anyway, which suspends
            ``polls_sooner``. Wake the relay when that ends.
        new_copier: Lets ``run`` bypass the event manager where the database can copy the rows.
        progress: Where the relay reports whether it keeps up, and that it has drained the outbox.
        own_work: Passes the rows to the subscribers of the application.
    """

    checks_subscribers: bool = True
    polls_sooner: bool = False
    has_backlog: Callable[[], bool] | None = None
    new_copier: CopierFactory | None = None
    progress: RelayProgress = attrs.field(factory=RelayProgress)
    own_work: IOwnWork = NO_OWN_WORK
