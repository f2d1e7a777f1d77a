import contextvars
import datetime as dt
import gc
import logging
import os
import signal
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventPublishError,
    InboxUnavailableError,
)
from pragmatic_ddd.ports import Delivery, PublishPath
from pragmatic_ddd_local import (
    CountingMetrics,
    InMemoryOutboxStore,
    LocalEventManagerConfig,
    ThreadPoolEventManager,
)
from tests.adapters.local.shop import (
    A_WHILE,
    OrderPaid,
    a_payment,
    a_serializer,
    a_stored,
    failing,
)
from tests.support.forked import fork
from tests.support.script import run_program

AT_ONCE = dt.timedelta()
AN_HOUR = dt.timedelta(hours=1)


def a_manager(
    metrics: CountingMetrics | None = None,
    *,
    workers: int = 2,
    retries: int = 3,
    retry_delay: dt.timedelta = AT_ONCE,
    delay: dt.timedelta = AT_ONCE,
    shutdown_timeout: dt.timedelta = A_WHILE,
) -> ThreadPoolEventManager:
    config = LocalEventManagerConfig(
        workers=workers,
        retries=retries,
        retry_delay=retry_delay,
        delay=delay,
        shutdown_timeout=shutdown_timeout,
    )
    return ThreadPoolEventManager(a_serializer(), config, metrics or CountingMetrics())


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def test_a_failed_subscriber_is_called_again() -> None:
    metrics = CountingMetrics()
    manager = a_manager(metrics)
    done: list[str] = []
    manager.register_subscriber(
        "mail", OrderPaid, failing(3, LookupError("away"), lambda: done.append("mail"))
    )
    manager.register_subscriber("log", OrderPaid, lambda _: done.append("log"), depends_on=["mail"])

    with manager:
        manager.publish(a_payment())
        assert manager.wait_until_idle(A_WHILE)

    assert done == ["mail", "log"]
    assert metrics.count("consume_failed", subscriber="mail", final=False) == 3
    assert metrics.count("consume_failed", final=True) == 0
    assert metrics.count("published", path=PublishPath.DIRECT) == 1


def test_exhausted_retries_are_logged_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    metrics = CountingMetrics()
    manager = a_manager(metrics)
    event = a_payment()
    manager.register_subscriber("mail", OrderPaid, failing(99, LookupError("away"), list))
    manager.register_subscriber("log", OrderPaid, lambda _: None, depends_on=["mail"])
    manager.register_subscriber("stock", OrderPaid, lambda _: None)

    with manager:
        manager.publish(event)
        assert manager.wait_until_idle(A_WHILE)

    [error] = errors(caplog)
    assert event.event_id in error
    assert "mail failed 4 times" in error
    assert "skipped dependents: log" in error
    assert "LookupError: away" in caplog.text
    assert metrics.count("consume_failed", subscriber="mail", final=True) == 1
    assert metrics.count("consumed", subscriber="log") == 0
    assert metrics.count("consumed", subscriber="stock") == 1


@pytest.mark.parametrize("error", [SystemExit(2), KeyboardInterrupt(), GeneratorExit()], ids=repr)
def test_base_exception_on_a_worker_is_retried(error: BaseException) -> None:
    metrics = CountingMetrics()
    manager = a_manager(metrics)
    manager.register_subscriber("mail", OrderPaid, failing(1, error, list))

    with manager:
        manager.publish(a_payment())
        assert manager.wait_until_idle(A_WHILE)

    assert metrics.count("consume_failed", final=False) == 1
    assert metrics.count("consumed") == 1


def test_exit_of_a_root_subscriber_fails_the_message_but_ctrl_c_is_raised() -> None:
    manager = a_manager()
    manager.register_subscriber("exit", OrderPaid, failing(1, SystemExit(2), list))
    manager.register_subscriber(
        "ctrl-c",
        OrderPaid,
        lambda event: signal.raise_signal(signal.SIGINT) if event.total else None,
    )

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with manager:
            with pytest.raises(EventPublishError, match="SystemExit"):
                manager.publish_stored(a_stored(a_payment()))
            with pytest.raises(KeyboardInterrupt):
                manager.publish_stored(a_stored(a_payment(1)))
    finally:
        signal.signal(signal.SIGINT, previous)


def test_inbox_outage_uses_no_retries(caplog: pytest.LogCaptureFixture) -> None:
    metrics = CountingMetrics()
    manager = a_manager(metrics, retries=0)
    manager.register_subscriber("ship", OrderPaid, failing(3, InboxUnavailableError("down"), list))

    with manager:
        manager.publish(a_payment())
        assert manager.wait_until_idle(A_WHILE)

    assert metrics.count("consumed") == 1
    assert metrics.count("consume_failed", final=True) == 0
    assert caplog.text.count("waits for the inbox's database") == 1


def test_stored_event_waits_in_the_outbox_during_an_inbox_outage(
    caplog: pytest.LogCaptureFixture,
) -> None:
    manager, store, message = a_manager(), InMemoryOutboxStore(), a_stored(a_payment())
    manager.register_subscriber("ship", OrderPaid, failing(1, InboxUnavailableError("down"), list))
    store.store([message])

    with manager:
        assert OutboxRelay(store=store, publisher=manager).run_once().failed == 1

    row = store.find(message.message_id)
    assert row is not None
    assert row.attempts == 0
    assert "InboxUnavailableError: down" in caplog.text
    assert "broker" not in caplog.text


def test_shutdown_during_an_inbox_outage_reports_the_lost_call(
    caplog: pytest.LogCaptureFixture,
) -> None:
    manager = a_manager()
    manager.register_subscriber("ship", OrderPaid, failing(99, InboxUnavailableError("down"), list))

    with manager:
        manager.publish(a_payment())

    [error] = errors(caplog)
    assert "ship failed" in error


@pytest.mark.parametrize("is_stored", [False, True], ids=["on a worker", "in the caller"])
def test_context_variables_do_not_reach_the_next_event(*, is_stored: bool) -> None:
    tenant = contextvars.ContextVar("tenant", default=0)
    manager = a_manager(workers=1)
    seen: list[int] = []

    def handle(event: OrderPaid) -> None:
        seen.append(tenant.get())
        tenant.set(event.total)

    manager.register_subscriber("ship", OrderPaid, handle)
    with manager:
        for event in (a_payment(1), a_payment(2)):
            _ = manager.publish_stored(a_stored(event)) if is_stored else manager.publish(event)

    assert seen == [0, 0]


def test_a_retry_waits() -> None:
    manager = a_manager(retry_delay=AN_HOUR)
    calls: list[str] = []
    manager.register_subscriber(
        "mail", OrderPaid, failing(1, LookupError(), lambda: calls.append("mail"))
    )

    with manager:
        manager.publish(a_payment())
        assert not manager.wait_until_idle(dt.timedelta(milliseconds=50))
        assert calls == []

    assert calls == ["mail"]


def test_a_stored_message_is_confirmed_only_when_its_roots_have_succeeded() -> None:
    manager = a_manager()
    done: list[str] = []
    manager.register_subscriber(
        "stock", OrderPaid, failing(1, LookupError("away"), lambda: done.append("stock"))
    )
    manager.register_subscriber(
        "log", OrderPaid, lambda _: done.append("log"), depends_on=["stock"]
    )
    manager.register_subscriber(
        "later", OrderPaid, lambda _: done.append("later"), delivery=Delivery.DELAYED
    )
    message = a_stored(a_payment())

    with manager:
        with pytest.raises(EventPublishError, match="away"):
            manager.publish_stored(message)
        assert manager.wait_until_idle(A_WHILE)
        assert done == []

        receipt = manager.publish_stored(message)
        assert done[0] == "stock"
        assert receipt.text == "in-process: stock: succeeded"
        assert manager.wait_until_idle(A_WHILE)

    assert sorted(done) == ["later", "log", "stock"]


def test_root_subscribers_of_stored_messages_run_in_the_callers_thread() -> None:
    manager = a_manager()
    threads: dict[str, str] = {}

    def note(code: str) -> None:
        threads[code] = threading.current_thread().name

    manager.register_subscriber("stock", OrderPaid, lambda _: note("stock"))
    manager.register_subscriber("log", OrderPaid, lambda _: note("log"), depends_on=["stock"])

    with manager:
        manager.publish_stored(a_stored(a_payment()))
        assert manager.wait_until_idle(A_WHILE)

    assert threads["stock"] == threading.current_thread().name
    assert threads["log"].startswith("events-")


def test_a_failed_successor_does_not_fail_a_stored_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    manager = a_manager(retries=0)
    manager.register_subscriber("stock", OrderPaid, lambda _: None)
    manager.register_subscriber(
        "log", OrderPaid, failing(1, LookupError("away"), list), depends_on=["stock"]
    )

    with manager:
        manager.publish_stored(a_stored(a_payment()))
        assert manager.wait_until_idle(A_WHILE)

    assert len(errors(caplog)) == 1


def test_a_delayed_subscriber_waits_for_its_delay() -> None:
    manager = a_manager(delay=AN_HOUR)
    done: list[str] = []
    manager.register_subscriber(
        "later", OrderPaid, lambda _: done.append("later"), delivery=Delivery.DELAYED
    )
    manager.register_subscriber(
        "after", OrderPaid, lambda _: done.append("after"), depends_on=["later"]
    )

    with manager:
        manager.publish(a_payment())
        assert not manager.wait_until_idle(dt.timedelta(milliseconds=50))
        assert done == []

    assert done == ["later", "after"]


def test_shutdown_stops_waiting_at_its_timeout(caplog: pytest.LogCaptureFixture) -> None:
    manager = a_manager(workers=1, shutdown_timeout=dt.timedelta(milliseconds=50))
    gate, started = threading.Event(), threading.Event()
    event = a_payment()

    def hang(_: OrderPaid) -> None:
        started.set()
        gate.wait(30)

    manager.register_subscriber("mail", OrderPaid, hang)
    manager.start()
    manager.publish(event)
    assert started.wait(10)

    manager.shutdown()
    gate.set()

    [error] = errors(caplog)
    assert f"1 calls not finished: mail of shop.order.paid {event.event_id}" in error


def test_a_full_queue_runs_subscribers_in_the_publishing_thread() -> None:
    config = LocalEventManagerConfig(workers=1, queue_size=2)
    manager = ThreadPoolEventManager(a_serializer(), config)
    handled: list[int] = []
    manager.register_subscriber("stock", OrderPaid, lambda event: handled.append(event.total))

    with manager:
        for number in range(500):
            manager.publish(a_payment(number))
        assert manager.wait_until_idle(A_WHILE)

    assert sorted(handled) == list(range(500))


@contextmanager
def a_child() -> Iterator[tuple[int, int]]:
    reading, writing = os.pipe()
    yield reading, writing
    os.close(reading)
    os.close(writing)


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this platform does not fork")
def test_a_forked_process_cannot_publish_and_shuts_down_immediately() -> None:
    manager = a_manager()
    handled: list[int] = []
    manager.register_subscriber("stock", OrderPaid, lambda event: handled.append(event.total))
    message = a_stored(a_payment(7))

    with manager, a_child() as (reading, writing):
        child = fork()
        if child == 0:
            answer = "published"
            try:
                manager.publish_stored(message)
            except BrokerUnavailableError as error:
                answer = error.reason
            manager.shutdown()
            os.write(writing, answer.encode())
            os._exit(0)
        os.waitpid(child, 0)

        assert "forked" in os.read(reading, 1000).decode()
        manager.publish_stored(message)

    assert handled == [7]


@pytest.mark.extended
def test_delayed_calls_run_at_interpreter_exit() -> None:
    ended = run_program(
        "tests.adapters.local.programs.thread_pool_event_manager:exit_with_a_delayed_call"
    )

    assert ended.returncode == 0, ended.stderr
    assert ended.stdout == "7\n"
    at_start, at_shutdown = ended.stderr.splitlines()
    assert "runs early at shutdown" in at_start
    assert "before its delay ends" in at_shutdown


def test_the_exit_hook_does_not_keep_the_manager_alive() -> None:
    manager = a_manager()
    manager.start()
    manager.shutdown()
    forgotten = weakref.ref(manager)

    del manager
    gc.collect()

    assert forgotten() is None


def test_settings_are_bound_and_checked() -> None:
    settings = {
        "event.local.workers": "8",
        "event.local.queue-size": "50",
        "event.local.retries": "0",
        "event.local.retry-delay": "250ms",
        "event.local.delay": "PT2M",
    }
    config = LocalEventManagerConfig.bind(MappingConfigurationSource(settings))
    assert (config.workers, config.queue_size, config.retries) == (8, 50, 0)
    assert config.retry_delay == dt.timedelta(milliseconds=250)
    assert config.delay == dt.timedelta(minutes=2)

    wrong = {"event.local.workers": "0", "event.local.retry-delay": "soon"}
    with pytest.raises(ConfigurationError) as caught:
        LocalEventManagerConfig.bind(MappingConfigurationSource(wrong))
    assert len(caught.value.problems) == 2


def test_the_defaults_match_the_documentation() -> None:
    config = LocalEventManagerConfig()

    assert (config.workers, config.queue_size, config.retries) == (4, 1000, 3)
    assert config.retry_delay == dt.timedelta(seconds=1.5)
    manager = ThreadPoolEventManager(a_serializer(), config)
    assert (manager.side_by_side, manager.longest_call) == (4, config.longest_call)
