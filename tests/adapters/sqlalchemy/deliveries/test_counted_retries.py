"""``RetryLater(counted=True)`` is a failure with a chosen delay."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import Saga, starts_with
from pragmatic_ddd_app import MessageContext, RateLimit, Retry, RetryLater, Router
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy import Versioned
from tests.support.durable.service import (
    HOUR,
    MILLISECOND,
    PATIENCE,
    Step,
    an_app,
    publish,
    rows,
    states,
)
from tests.support.waiting import eventually

# The handler's request takes precedence over both the backoff and the list.
THRICE = Retry(attempts=3, first_delay=100 * HOUR, give_up_on=(Exception,))


class SagaBase(orm.DeclarativeBase):
    pass


class Hesitation(SagaBase, Versioned, Saga, name="durable.hesitation"):
    __tablename__ = "hesitations"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def start(self, event: Step):
        raise RetryLater(HOUR, counted=True)


def test_the_tester_shows_each_delay_and_the_dead_letter(app, caplog):
    @app.subscriber("ship", retry=THRICE)
    def ship(_: Step, context: MessageContext):
        raise RetryLater(context.attempt * HOUR, counted=True) from ConnectionError("busy")

    with OutboxTester(app) as outbox:
        publish(app, "a1")
        with pytest.raises(RetryLater):
            outbox.deliver()
        outbox.advance(3 * HOUR, raise_errors=False)

        assert [failure.retry_in for failure in outbox.retries] == [HOUR, 2 * HOUR]
        assert [failure.attempt for failure in outbox.dead_letters] == [3]
    assert "ConnectionError: busy" in caplog.messages[-1]


@pytest.mark.parametrize(
    "database",
    [
        "sqlite",
        pytest.param("postgresql", marks=[pytest.mark.service("postgresql"), pytest.mark.slow]),
        pytest.param("mariadb", marks=[pytest.mark.service("mariadb"), pytest.mark.slow]),
    ],
    indirect=True,
)
def test_only_the_failing_event_of_a_batch_uses_attempts(app, database):
    @app.subscriber("ship", retry=THRICE, batch_size=5)
    async def ship(batch: list[Step]):
        if any(event.label == "a1" for event in batch):
            raise RetryLater(MILLISECOND, counted=True)

    with app:
        publish(app, "a1 a2 b1")
        eventually(lambda: states(database) == [("FAILED", 3), ("PENDING", 0), ("DONE", 0)])


def test_waiting_for_a_rate_limit_uses_no_further_attempt(new_engine, tmp_path):
    router = Router()
    attempts = []

    @router.subscriber("ship", retry=THRICE, rate_limit=RateLimit(20, per=1000 * MILLISECOND))
    def ship(_: Step, context: MessageContext):
        attempts.append(context.attempt)
        raise RetryLater(MILLISECOND, counted=True)

    engine = new_engine(f"sqlite:///{tmp_path}/limited.db")
    metadata = sa.MetaData()
    app = an_app(engine, metadata=metadata, routers=[router])
    metadata.create_all(engine)
    with app:
        publish(app, "a1")
        eventually(lambda: states(engine) == [("FAILED", 3)])

    assert attempts == [1, 2, 3]


def test_superseded_events_count_as_consecutive_failures(app):
    @app.subscriber("ship", retry=Retry(attempts=1), latest_only=True)
    def ship(_: Step):
        raise RetryLater(HOUR, counted=True)

    with app:
        for label in ("a1", "a2"):
            publish(app, label)
            assert app.wait_until_idle(PATIENCE)

        assert app.subscribers.status()[0].consecutive_failures == 2


def test_a_saga_uses_its_attempts(new_engine, database):
    SagaBase.metadata.create_all(database)
    router = Router()
    router.saga(Hesitation, retry=THRICE)
    app = an_app(new_engine(), routers=[router])

    with OutboxTester(app) as outbox:
        publish(app, "a1")
        outbox.advance(2 * HOUR, raise_errors=False)

        found = rows(database, "SELECT status, attempts, saga_key FROM durable_delivery")
        assert found == [("FAILED", 3, "a")]
