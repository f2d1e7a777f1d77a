"""What ``subscribers remove`` does to the position in the subscriber's topic."""

import datetime as dt

import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Router
from pragmatic_ddd_redis import RedisStreamsEventManager
from pragmatic_ddd_sqlalchemy.operations import subscriber_operations
from tests.adapters.app.runtime.positions.commands.steps import read, record_gap, wait_for
from tests.adapters.app.runtime.positions.commands.test_doctor import errors_of
from tests.adapters.app.runtime.positions.shop import offsets
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.durable.service import Echo, Step, on_every_database

pytestmark = [of_cli, pytest.mark.service("redis")]


class Tick(DomainEvent, name="positions.own-tick"):
    pass


@pytest.fixture(autouse=True)
def _removes_at_once(monkeypatch):
    monkeypatch.setattr(subscriber_operations, "SERVED_WITHIN", dt.timedelta(0))
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)


@pytest.fixture
def release(shop, new_engine):
    """Return an application whose only subscriber has this name."""

    def release(name, start=None, event_type=Step):
        router = Router()
        subscribe = router.subscriber(name, event_type=event_type, topic=shop.topic, start=start)
        subscribe(lambda event: shop.handled.append(event.label))
        return shop.consumer(new_engine(), routers=[router])

    return release


@pytest.fixture
def remove(shop, release, call):
    def remove(name):
        result = call(f"subscribers remove {name} --group {shop.group} --yes", release("other"))
        assert result.code == 0, result.err

    return remove


@on_every_database
@pytest.mark.parametrize(("start", "expected"), [("now", "new"), ("earliest", "a1 past new")])
def test_start_applies_again_after_the_last_subscriber_is_removed(
    shop, new_engine, release, remove, *, start, expected
):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    remove("billing")
    shop.publish("past")

    with release("sms", start):
        shop.publish("new")
        wait_for(shop, f"a1 {expected}")
    shop.publish("later")

    with release("sms", start):
        wait_for(shop, f"a1 {expected} later")


def test_a_new_subscriber_must_then_choose_and_doctor_says_so(shop, new_engine, release, remove):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    remove("billing")

    assert 'start="now"' in "".join(errors_of(release("sms"), "topics"))
    with pytest.raises(ConfigurationError, match='start="now"'):
        release("sms").start()

    release("sms").seek(shop.topic, to="now")
    shop.publish("new")
    with release("sms"):
        wait_for(shop, "a1 new")


@pytest.mark.parametrize("start", [None, "now", "earliest"])
def test_a_rollback_after_the_removal_starts_now(shop, new_engine, release, remove, start):
    record_gap(shop, new_engine())
    remove("billing")

    assert errors_of(release("billing", start), "topics") == []
    assert errors_of(release("billing", start), "consumer-lag") == []
    assert release("billing", start).seek(shop.topic, to="after-gap").partitions == ()
    with release("billing", start):
        shop.publish("new")
        wait_for(shop, "a1 new")


def test_a_removed_name_with_another_event_is_not_a_rollback(shop, new_engine, release, remove):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    remove("billing")
    shop.publish("past", Echo)

    with release("billing", "earliest", Echo):
        wait_for(shop, "a1 past")


@pytest.mark.parametrize("start", [None, "now", "earliest"])
def test_a_handler_that_moves_to_another_subscriber_keeps_the_position(
    shop, new_engine, release, call, start
):
    def with_own_handler():
        router = Router()
        router.subscriber("billing", event_type=Tick)(lambda _: None)
        return shop.consumer(new_engine(), routers=[router], events=[Tick])

    shop.publish("a1")
    read(shop, new_engine(), "a1")
    with with_own_handler():
        pass
    command = (
        f"subscribers remove billing --group {shop.group} --event-type {Step.event_type} --yes"
    )
    assert call(command, with_own_handler()).code == 0
    shop.publish("meanwhile")

    with release("sms", start):
        shop.publish("new")
        wait_for(shop, "a1 meanwhile new")


@pytest.mark.parametrize("event_type", [Step, Echo])
def test_the_position_stays_while_another_worker_has_a_subscriber(
    shop, database, release, remove, event_type
):
    for app in (release("billing"), release("sms", event_type=event_type)):
        with app:
            pass
    shop.publish("waiting", event_type)

    remove("billing")

    with release("sms", "now", event_type):
        wait_for(shop, "waiting")
    remove("sms")
    assert offsets(database) == []


def test_a_renamed_subscriber_keeps_the_position_until_it_is_removed(
    shop, database, release, remove, call
):
    for name in ("billing", "sms"):
        with release(name):
            pass
    command = "subscribers rename sms texts --yes"
    assert call(command, release("texts")).code == 0

    remove("billing")
    assert offsets(database) == [0]
    remove("texts")
    assert offsets(database) == []


@pytest.mark.parametrize(("is_removed", "expected"), [(False, "past new"), (True, "new")])
def test_a_failed_start_keeps_its_position_as_long_as_its_subscription(
    shop, release, remove, monkeypatch, *, is_removed, expected
):
    def fail(_):
        raise ConfigurationError(["the broker is not durable"])

    shop.publish("old")
    with monkeypatch.context() as patch:
        patch.setattr(RedisStreamsEventManager, "start", fail)
        with pytest.raises(ConfigurationError, match="not durable"):
            release("billing", "now").start()
    if is_removed:
        remove("billing")
    shop.publish("past")

    with release("billing", "now"):
        shop.publish("new")
        wait_for(shop, expected)
