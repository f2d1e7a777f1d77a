"""Marks the stored subscriptions to jobs, which earlier formats did not tell from events."""

import sqlalchemy as sa

from pragmatic_ddd_app.registry.durable import DurableSetup


def record_jobs(setup: DurableSetup, connection: sa.Connection) -> None:
    """Keep a sender without their routers from publishing jobs before a worker has started.

    It goes by the job's name, because this release may also rename the subscriber.
    """
    names = setup.boundary.local_job_names()
    if not names:
        return
    table = setup.tables.subscriptions
    update = sa.update(table).where(
        table.c.consumer_group == setup.group, table.c.event_type.in_(sorted(names))
    )
    connection.execute(update.values(is_job=1))
