"""What the connector of an ``Application`` must know about the service's own work."""

from collections.abc import Collection

import attrs

from pragmatic_ddd.application.outbox.destination.identity import Destination


@attrs.frozen(kw_only=True)
class OwnService:
    """A service whose subscribers get its events and jobs from the confirmation.

    Attributes:
        destination: Where its outbox must send.
        stored_for: The mark that lets it ignore its own events on a topic.
        published: The names of its events and commands. Any other name may be a local job's.
        commands: Those that are only for other services, and get no mark.
        foreign_topics: The topics in ``formats``, whose records get no mark either.
    """

    destination: Destination
    stored_for: str
    published: Collection[str]
    commands: Collection[str] = ()
    foreign_topics: Collection[str] = ()
