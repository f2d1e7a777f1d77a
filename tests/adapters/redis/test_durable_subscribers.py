"""Receiving for durable subscribers."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd_app import Application
from tests.broker_suites.durable_brokers import Counted, DurableBrokerTests, Service
from tests.support.waiting import wait_for

pytestmark = pytest.mark.service("redis")


class TestRedis(DurableBrokerTests):
    over = "redis"


def test_switching_over_and_back_handles_each_event_once_and_in_order(tmp_path) -> None:
    service, handled = Service("redis", tmp_path), list[int]()
    events = [Counted(aggregate_id="a", number=number) for number in range(6)]

    def release(*, durable: bool, settings=None) -> Application[sa.Engine]:
        app = service.application(durable=durable, settings=settings)

        @app.subscriber("journal", inbox=True)
        def record(event: Counted, session: Session) -> None:
            sa.event.listen(session, "after_commit", lambda _: handled.append(event.number))

        return app

    def publish(*numbers: int, until: int) -> None:
        for number in numbers:
            app.event_manager.publish(events[number])
        wait_for(lambda: until in handled, 60, f"event {until}")

    # Each release also receives a duplicate of an event that an earlier one has handled.
    with release(durable=False) as app:
        publish(0, 1, until=1)
    with release(durable=True) as app:
        publish(1, 2, until=2)
        app.subscribers.named("journal").pause()
        publish(3, until=2)
        find = app.subscribers.named("journal").find
        wait_for(lambda: find(events[3].event_id) is not None, 60, "a backlog")
    with release(durable=True, settings={"durable.receive": False}) as app:
        publish(3, 4, until=2)
        app.subscribers.named("journal").resume()
        wait_for(lambda: 3 in handled, 60, "the backlog to drain")
    assert handled == [0, 1, 2, 3]
    with release(durable=False) as app:
        publish(5, until=5)

    assert handled == [0, 1, 2, 3, 4, 5]
