"""Rejects the events of a session whose engine does not determine its outbox.

A session that comes from no application uses the outbox that was last attached to its engine. If
two running applications share the engine, that may be the wrong one.
"""

import contextlib
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import root_engine

_RUNNING = "_pragmatic_ddd_running_outboxes"  # an attribute of an engine


@contextlib.contextmanager
def running_on(engine: sa.Engine, outbox: sa.Table) -> Iterator[None]:
    """Record that an application with this outbox table is running."""
    running: list[str] = vars(engine).setdefault(_RUNNING, [])
    running.append(outbox.fullname)
    try:
        yield
    finally:
        running.remove(outbox.fullname)


def reject_if_shared(engine: sa.Engine) -> None:
    """Check that the engine, which has given a session its outbox, has no other running one.

    Raises:
        UnitOfWorkError: It has.
    """
    running = vars(engine).get(_RUNNING) or vars(root_engine(engine)).get(_RUNNING, ())
    if len(names := sorted(set(running))) > 1:
        raise UnitOfWorkError(
            "cannot choose the outbox for the events of a plain session, because running "
            f"applications with the outboxes {', '.join(names)} share its engine: take the session "
            "from the right application, with app.execute or app.session(), or use one Application "
            "with a Router for each bounded context"
        )
