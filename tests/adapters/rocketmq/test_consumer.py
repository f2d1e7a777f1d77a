"""The native consumer's own guards. ``test_native_contract`` covers its handling of events."""

from collections.abc import Mapping

import attrs
import pytest

from pragmatic_ddd_rocketmq import RocketMqStartError
from pragmatic_ddd_rocketmq.consumer import NativeConsumer
from pragmatic_ddd_rocketmq.topology import NameServers
from tests.adapters.rocketmq import child
from tests.adapters.rocketmq.heap import COUNTED, needs_a_counted_heap
from tests.adapters.rocketmq.shop import a_library, processing, unique
from tests.services.admin import create_topic

pytestmark = [pytest.mark.service("rocketmq"), pytest.mark.slow]

A_CONSUMER = """
import logging, attrs
logging.basicConfig(level=logging.WARNING, stream=sys.stdout, format="%(levelname)s %(message)s")
from pragmatic_ddd_rocketmq.topology import NameServers
from pragmatic_ddd_rocketmq.consumer import NativeConsumer
from pragmatic_ddd_rocketmq.producer import NativeProducer
from tests.adapters.rocketmq.shop import processing
handled = []
def a_consumer(handler=handled.append, **changes):
    settings = dict(library=a_library(), name_servers=name_servers(), group=unique("group"),
                    topics=[TOPIC], **processing(handler), threads=4)
    return NativeConsumer(**{**settings, **changes})
def a_producer():
    producer = NativeProducer(library=a_library(), name_servers=name_servers(), group="shop",
                              send_timeout=timedelta(seconds=3))
    producer.start()
    warm_up(producer, TOPIC)
    return producer
def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "not in time"
        time.sleep(0.01)
def attempt(call, **arguments):
    try:
        print(call.__name__, call(**arguments), flush=True)
    except Exception as error:
        print(type(error).__name__, error, flush=True)
"""


def run(
    script: str, *, timeout: float = 60, environment: Mapping[str, str] | None = None
) -> list[str]:
    topic = unique("consumed")
    create_topic(topic)
    result = child.run(
        f"TOPIC = {topic!r}\n{A_CONSUMER}\n{script}", timeout=timeout, environment=environment
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.splitlines()


def test_consumer_starts_once_and_closes_once() -> None:
    lines = run("""
consumer = a_consumer()
consumer.start()
attempt(consumer.start)
attempt(consumer.close, within=timedelta(seconds=1))
attempt(consumer.close, within=timedelta(seconds=1))
attempt(consumer.start)
""")

    assert lines[0].startswith("RocketMqStartError consumer of")
    assert "is running" in lines[0]
    closed = [line for line in lines if line.startswith("close")]
    assert len(set(closed)) == 1
    assert lines[-1].startswith("RocketMqStartError")


def test_unstarted_consumer_can_be_closed() -> None:
    assert (
        run("""
consumer = a_consumer()
attempt(consumer.close, within=timedelta(seconds=1))
attempt(consumer.start)
""")[0]
        == "close True"
    )


def test_start_can_be_retried_after_a_name_resolution_failure() -> None:
    """The library would end the process within half a minute."""
    lines = run("""
consumer = a_consumer(name_servers=NameServers.parse("no-such-host.invalid:9876"))
attempt(consumer.start)
consumer.name_servers = name_servers()
consumer.start()
a_producer().send(a_message(topic=TOPIC))
wait_for(lambda: handled)
print("handled")
""")

    assert lines[0].startswith("RocketMqStartError cannot resolve any name server")
    assert lines[1] == "handled"


@pytest.mark.parametrize(
    ("name", "is_unsafe"),
    [("shop", True), ("notifications", True), ("ls", True), ("a%s", True), ("warehouse", False)],
)
def test_a_group_name_that_can_crash_an_old_library_is_reported(name, is_unsafe, caplog):
    for version in ("2.2.0", "2.1.0"):
        library = attrs.evolve(a_library(), version_text=f"CPP CORE VERSION: {version}")
        consumer = NativeConsumer(
            library=library,
            name_servers=NameServers.parse("no-such-host.invalid:9876"),  # stops before it joins
            group=name,
            topics=["events"],
            **processing(print),
        )
        with pytest.raises(RocketMqStartError):
            consumer.start()

        assert ("can crash this process" in caplog.text) == (is_unsafe and version == "2.1.0")


def test_only_a_library_with_the_consumer_fixes_keeps_the_offset_during_a_handler():
    """An empty long poll returns after 15 to 20 s, and the next request carries the offset."""
    lines = run(
        """
group, may_return = unique("group"), threading.Event()
a_consumer(lambda one: (handled.append(one), may_return.wait()), group=group).start()
a_producer().send(a_message(topic=TOPIC))
wait_for(lambda: handled)
manager, deadline = an_event_manager(TOPIC, consumer_group=group), time.monotonic() + 45
while (lag := manager.consumer_lag([TOPIC])[0].messages) and time.monotonic() < deadline:
    time.sleep(0.5)
print("unacknowledged", lag)
may_return.set()
""",
        timeout=110,
    )

    assert f"unacknowledged {int(a_library().has_consumer_fixes)}" in lines


def test_a_message_is_copied_whole() -> None:
    lines = run("""
consumer = a_consumer(properties=["tenant", "missing"])
consumer.start()
receipt = a_producer().send(a_message(topic=TOPIC, body="Größe 😀".encode() * 3000,
                                      sharding_key="Ö", properties={"tenant": "订单"}))
wait_for(lambda: handled)
message = handled[0]
assert message.body == "Größe 😀".encode() * 3000
assert message.message_id == receipt.message_id
assert message.queue_offset == receipt.queue_offset
assert (message.queue.topic, message.sharding_key, message.keys, message.tag) == (
    TOPIC, "Ö", ("event-1",), "shop.order.paid")
assert dict(message.properties) == {"tenant": "订单"}
print("whole")
""")

    assert lines[0] == "whole"


def test_two_consumers_of_different_groups_live_in_one_process() -> None:
    lines = run("""
other = []
a_consumer().start()
a_consumer(handler=other.append).start()
a_producer().send(a_message(topic=TOPIC))
wait_for(lambda: handled and other)
print("both")
""")

    assert lines[0] == "both"


def test_after_a_fork_no_consumer_starts_in_the_child() -> None:
    lines = run("""
consumer = a_consumer()
consumer.start()
pid = os.fork()
if pid == 0:
    attempt(a_consumer().start)
    attempt(consumer.close, within=timedelta(seconds=1))
    sys.exit(0)
assert os.waitpid(pid, 0)[1] == 0
a_producer().send(a_message(topic=TOPIC))
wait_for(lambda: handled)
print("handled")
""")

    assert "Start it in the worker" in lines[0]
    assert lines[1] == "close False"
    assert lines[2] == "handled"


def test_unreferenced_consumer_keeps_running() -> None:
    """Collected while native threads deliver, it would end the process."""
    lines = run("""
import gc
a_consumer().start()
gc.collect()
producer = a_producer()
for number in range(500):
    producer.send(a_message(topic=TOPIC, sharding_key=str(number)))
    if number % 50 == 0:
        gc.collect()
wait_for(lambda: len(handled) == 500)
print("handled")
""")

    assert lines[0] == "handled"


def test_message_is_redelivered_after_an_internal_error() -> None:
    lines = run("""
from pragmatic_ddd_rocketmq import consumer as consumer_module
copied, calls = consumer_module.copied, []
def fail_first(*arguments):
    calls.append(arguments)
    if len(calls) == 1:
        raise KeyboardInterrupt
    return copied(*arguments)
consumer_module.copied = fail_first
a_consumer().start()
a_producer().send(a_message(topic=TOPIC))
wait_for(lambda: handled)
print("handled after", len(calls))
""")

    assert lines[0].startswith("ERROR consumer of")
    assert "handled after 2" in lines


def test_stopped_consumer_handles_no_messages_and_keeps_its_queues() -> None:
    lines = run("""
group = unique("group")
consumer = a_consumer(group=group, library=attrs.evolve(a_library(), version_text="VERSION: 2.1.0"))
consumer.start()
producer = a_producer()
producer.send(a_message(topic=TOPIC))
wait_for(lambda: handled)
consumer.close(within=timedelta(seconds=1))
producer.send(a_message(topic=TOPIC))
time.sleep(1)
print("handled", len(handled))
attempt(a_consumer(group=group).start)
""")

    assert "handled 1" in lines
    assert any(line.startswith("WARNING") and "keeps its queues" in line for line in lines)
    assert "holds its queues until the process ends" in lines[-1]


def test_consumer_leaves_its_group_with_librocketmq_2_2() -> None:
    """Our side of it: the call is made once the handlers are idle, and the group is free."""
    lines = run("""
class Functions:
    def __init__(self, real):
        self.real, self.calls = real, []
    def __getattr__(self, name):
        return getattr(self.real, name)
    def ShutdownPushConsumer(self, handle):
        self.calls.append(handle)
real = a_library()
library = attrs.evolve(real, functions=Functions(real.functions), version_text="VERSION: 2.2.0")
consumer = a_consumer(library=library)
consumer.start()
attempt(consumer.close, within=timedelta(seconds=1))
attempt(consumer.close, within=timedelta(seconds=1))
print(len(library.functions.calls))
""")

    assert lines == ["close True", "close True", "1"]


def test_hanging_native_shutdown_times_out() -> None:
    lines = run("""
from pragmatic_ddd_rocketmq import consumer as consumer_module
consumer_module._SHUTDOWN_TIMEOUT = timedelta(seconds=0.2)
class Functions:
    def __init__(self, real):
        self.real = real
    def __getattr__(self, name):
        return getattr(self.real, name)
    def ShutdownPushConsumer(self, handle):
        time.sleep(1000)
real = a_library()
consumer = a_consumer(library=attrs.evolve(real, functions=Functions(real.functions),
                                           version_text="VERSION: 2.2.0"))
consumer.start()
attempt(consumer.close, within=timedelta(seconds=1))
""")

    assert lines[-1] == "close False"


@needs_a_counted_heap
def test_memory_stays_flat_over_many_messages() -> None:
    lines = run(
        """
from tests.adapters.rocketmq.heap import allocated_bytes
count = 0
lock = threading.Lock()
def handle(message):
    global count
    with lock:
        count += 1
a_consumer(handler=handle, properties=["tenant"]).start()
producer = a_producer()
def send(number_of_messages):
    expected = count + number_of_messages
    for number in range(number_of_messages):
        producer.send(a_message(topic=TOPIC, body=b"x" * 1000, sharding_key=str(number),
                                properties={"tenant": "acme"}))
    wait_for(lambda: count == expected)
send(1000)
before = allocated_bytes()
send(1000)
print(allocated_bytes() - before)
""",
        timeout=100,
        environment=COUNTED,
    )

    assert int(lines[0]) < 1000 * 64
