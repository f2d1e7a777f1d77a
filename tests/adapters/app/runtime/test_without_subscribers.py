"""A process discards no events only because its routers are missing."""

from pragmatic_ddd_local import InMemoryEventManager
from tests.support.durable.service import Step, an_app, on_every_database, publish, rows
from tests.support.durable.workflow import idle


def statuses(database):
    return [status for (status,) in rows(database, "SELECT status FROM outbox_message")]


@on_every_database
def test_the_events_wait_for_the_first_subscriber(new_engine, database):
    handled = []
    worker = an_app(new_engine())
    worker.subscriber("mail", event_type=Step)(lambda event: handled.append(event.label))

    with an_app(new_engine()) as web:
        publish(web, "a1 a2")
        idle(web)
        assert web.health().is_live
        assert statuses(database) == ["PENDING", "PENDING"]
        with worker:
            idle(worker)

    assert handled == ["a1", "a2"]


def test_a_given_event_manager_still_gets_the_events(new_engine, database):
    with an_app(new_engine(), event_manager=InMemoryEventManager) as app:
        publish(app, "a1")
        idle(app)

    assert statuses(database) == ["SENT"]
