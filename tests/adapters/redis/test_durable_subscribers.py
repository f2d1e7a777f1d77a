"""Receiving for an application's subscribers."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox, make_sqlite_safe
from tests.broker_suites.durable_brokers import Counted, DurableBrokerTests, Service
from tests.support.waiting import wait_for

pytestmark = pytest.mark.service("redis")


class TestRedis(DurableBrokerTests):
    over = "redis"


def test_switching_over_and_back_handles_each_event_once_and_in_order(tmp_path) -> None:
    service, handled = Service("redis", tmp_path), list[int]()
    events = [Counted(aggregate_id="a", number=number) for number in range(6)]

    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    make_sqlite_safe(engine)
    inbox = SqlAlchemyInbox(sessionmaker(engine))
    inbox.table.create(engine)

    def record(event: Counted, session: Session) -> None:
        sa.event.listen(session, "after_commit", lambda _: handled.append(event.number))

    journal = once(inbox, "journal", record)

    def wired_by_hand():
        manager = service.wire_by_hand()
        manager.register_subscriber("journal", Counted, journal)
        return manager

    def application(settings=None) -> Application[sa.Engine]:
        app = service.application(settings=settings)
        app.subscriber("journal", event_type=Counted, topic=service.name)(journal)
        return app

    def publish(manager, *numbers: int, until: int) -> None:
        for number in numbers:
            manager.publish(events[number])
        wait_for(lambda: until in handled, 60, f"event {until}")

    # Each release also receives a duplicate of an event that an earlier one has handled.
    with wired_by_hand() as manager:
        publish(manager, 0, 1, until=1)
    with application() as app:
        publish(app.event_manager, 1, 2, until=2)
        app.subscribers.named("journal").pause()
        publish(app.event_manager, 3, until=2)
        find = app.subscribers.named("journal").find
        wait_for(lambda: find(events[3].event_id) is not None, 60, "a backlog")
    with application({"durable.receive": False}) as app:
        publish(app.event_manager, 3, 4, until=2)
        app.subscribers.named("journal").resume()
        wait_for(lambda: 3 in handled, 60, "the backlog to drain")
    assert handled == [0, 1, 2, 3]
    with wired_by_hand() as manager:
        publish(manager, 5, until=5)

    assert handled == [0, 1, 2, 3, 4, 5]
