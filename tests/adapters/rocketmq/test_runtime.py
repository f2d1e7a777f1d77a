"""Running under gevent, and the settings that affect the whole process."""

import pytest

from tests.adapters.rocketmq import child

pytestmark = pytest.mark.service("rocketmq")


@pytest.mark.parametrize("client", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_it_publishes_and_consumes_under_gevent(topic, client):
    script = f"""
        from pragmatic_ddd_rocketmq import leave_process
        seen = set()
        def handle(event):
            time.sleep(0.001)
            seen.add(event.aggregate_id)
        events = an_event_manager(
            {topic!r}, sender={client!r}, consumer={client!r}, consumer_group=unique("warehouse")
        )
        events.register_subscriber("note", OrderPaid, handle)
        with events:
            warm_up(events)
            paid = [OrderPaid(aggregate_id=str(number)) for number in range(50)]
            gevent.joinall([gevent.spawn(events.publish, each) for each in paid], raise_error=True)
            while len(seen) < 50:
                time.sleep(0.05)
        print(len(seen))
        leave_process(0)
    """

    done = child.run(
        script, timeout=120, before_imports="import gevent.monkey; gevent.monkey.patch_all()"
    )

    assert (done.returncode, done.stdout) == (0, "50\n"), done.stderr


def test_a_log_folder_that_the_library_does_not_use_is_reported(tmp_path):
    script = f"""
        for name in ("first", "second"):
            with an_event_manager("events", log_folder=os.path.join({str(tmp_path)!r}, name)):
                pass
    """

    done = child.run(script, timeout=120)

    assert f"no log file in {tmp_path / 'second'}" in done.stderr
    assert (str(tmp_path / "first") in done.stderr) != any((tmp_path / "first").iterdir())


@pytest.mark.parametrize("client", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_the_shutdown_timeout_applies_when_the_process_exits(topic, client):
    script = f"""
        from pragmatic_ddd_rocketmq import leave_process
        running = threading.Event()
        def handle(event):
            running.set()
            time.sleep(8)
        events = an_event_manager(
            {topic!r},
            consumer={client!r},
            consumer_group=unique("warehouse"),
            shutdown_timeout=timedelta(),
        )
        events.register_subscriber("slow", OrderPaid, handle)
        events.start()
        warm_up(events)
        events.publish(OrderPaid(aggregate_id="order-1"))
        running.wait()
        leave_process(0)
    """

    assert "a handler is still running" in child.run(script, timeout=120).stderr
