"""Warns a process that only stores events if their outbox sends to another destination."""

import os

import attrs
import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.application.outbox.destination.rule import inherits
from pragmatic_ddd_app.wiring.notifier import CommitNotifier
from pragmatic_ddd_sqlalchemy.errors import is_conflict
from pragmatic_ddd_sqlalchemy.store.destination import DestinationRow

_misuse = MisuseLog(__name__)


@attrs.frozen(eq=False)
class WriterCheck:
    """Reads the destination in the first transaction that stores an event.

    An application that was never started has no connection or thread of its own to read it with.
    """

    own: Destination
    outbox: sa.Table
    notifier: CommitNotifier

    def __call__(self, connection: sa.Connection) -> None:
        senders = self.notifier.senders
        if senders.process_id == os.getpid() and not senders.are_elsewhere:
            return
        savepoint = connection.begin_nested()
        try:
            other = self._other_destination(connection)
        except sa.exc.DBAPIError as error:
            if error.connection_invalidated or is_conflict(error):  # the transaction may be lost
                raise
            savepoint.rollback()
            _misuse.logger.debug("could not read the destination of the outbox: %s", error)
            return
        savepoint.commit()
        if other is not None:
            _misuse.always("other-destination").warn(
                "this process stores events for %s, but table %s sends them to %s, where their "
                "subscribers can miss them: correct the process with the wrong broker or topic, "
                "or give a second service its own outbox table with store=",
                self.own.name,
                self.outbox.fullname,
                other,
            )

    def _other_destination(self, connection: sa.Connection) -> str | None:
        own = self.own
        row = DestinationRow(self.outbox)
        state = row.read(connection, own)
        record = state.record
        if record is None or record.present in (own.name, own.previous):
            return None
        state = attrs.evolve(state, groups=row.groups(connection))
        is_same_service = record.retired == own.name or inherits(own, record.present, state)
        return None if is_same_service else record.present
