"""Warns when a session's engine does not determine its outbox.

A session that comes from no application uses the outbox that was last attached to its engine. If
two running applications share the engine, that may be the wrong one.
"""

import contextlib
from collections.abc import Iterator

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.engine import root_engine
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse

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


def warn_if_shared(engine: sa.Engine, used: sa.Table) -> None:
    """Warn if the engine, which has given a session its outbox, has another running one."""
    running = vars(engine).get(_RUNNING) or vars(root_engine(engine)).get(_RUNNING, ())
    if len(names := sorted(set(running))) > 1:
        misuse.once("shared-engine").warn(
            f"a plain session has stored events in {used.fullname}, but running applications with "
            f"the outboxes {', '.join(names)} share its engine, so the subscribers of the others "
            "do not get these events: use one Application with a Router for each bounded context, "
            "or take the session from the right application, with app.execute or app.session()"
        )
