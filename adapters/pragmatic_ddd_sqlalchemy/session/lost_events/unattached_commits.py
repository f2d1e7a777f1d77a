"""Decides whether a session without an outbox may commit aggregates, and explains a rejection."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd import _test_run
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.session.lost_events.outbox_tables import (
    has_outbox_table,
    process_has_outbox,
)
from pragmatic_ddd_sqlalchemy.session.lost_events.reports import reject_unstored
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS

_NO_APPLICATION = (
    "the database has an outbox table, but this process has not created the Application. Import "
    "the module that creates it before you open a session, and use its engine"
)
_OTHER_ENGINE = (
    "the session has no outbox attached. Use the Application's engine, or pass this engine or "
    "sessionmaker to app.outbox.attach(), which is SqlAlchemyOutbox.attach(). In a test, call "
    "outbox_tester(app, engine=engine)"
)
_OTHER_DATABASE = (
    "the session has no outbox attached, and its database has no outbox table. Store the aggregate "
    "in the Application's database, or create an Application for this one. In a test, call "
    "outbox_tester(app, engine=engine), or exempt all such databases with "
    "pragmatic_ddd_allow_no_outbox = true in pytest's configuration"
)
_OPT_OUT = f"create the session with info={{{HANDLES_EVENTS!r}: True}}"


def check_unattached_commit(
    connection: sa.Connection, unstored: Sequence[AggregateRoot], unchecked: type | None
) -> None:
    """Reject the commit if the database has an outbox table, or the process has an application.

    Args:
        connection: The connection that is about to commit.
        unstored: The aggregates whose events it would drop.
        unchecked: A class whose invariants it would not check, if there is one.

    Raises:
        UnitOfWorkError: The commit is rejected.
    """
    if has_outbox_table(connection):
        advice = _OTHER_ENGINE if process_has_outbox() else _NO_APPLICATION
    elif process_has_outbox() and not _test_run.allows_no_outbox:
        advice = _OTHER_DATABASE
    else:
        return
    reject_unstored(unstored, f"{advice}. To discard or publish the events yourself, {_OPT_OUT}")
    if unchecked is not None:
        raise UnitOfWorkError(
            f"the commit would not check the invariants of {unchecked.__qualname__}: {advice}. To "
            f"store it without that check, {_OPT_OUT}"
        )
