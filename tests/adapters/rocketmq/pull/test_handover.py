"""Only one member at a time handles a queue, and the next one continues where it stopped."""

import datetime as dt
import time

import pytest

from pragmatic_ddd_rocketmq.pull import broker_reader, queue_reader
from pragmatic_ddd_rocketmq.pull.session import GroupSession, RequestRejectedError
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, Response, ResponseCode
from tests.adapters.rocketmq.pull.group import Handler, eventually
from tests.adapters.rocketmq.pull.test_frames import a_reader
from tests.adapters.rocketmq.stand_in import renaming_name_server
from tests.services.rocketmq import broker_port, name_server_port
from tests.support import child
from tests.support.script import run_program
from tests.support.tcp_gate import TcpGate

_PROGRAMS = "tests.adapters.rocketmq.pull.programs.handover"

pytestmark = pytest.mark.service("rocketmq-broker")


def waits_for_a_lock(member):
    return eventually(lambda: "waiting for 1 queue(s)" in member.check_health().detail)


@pytest.fixture
def gate(group):
    return group.enter_context(TcpGate(("127.0.0.1", broker_port().number)))


def test_a_queue_moves_to_a_new_member_only_after_its_handler_has_ended(group):
    group.set_queue_count(2)
    first = Handler(blocks_on=[10, 20])
    second = Handler()
    group.join(first)
    group.publish([10, 11], queue=0)
    group.publish([20, 21], queue=1)
    assert eventually(lambda: len(first.begun) == 2)

    newcomer = group.join(second)

    assert waits_for_a_lock(newcomer)
    assert newcomer.check_health().is_ready
    assert second.begun == []
    group.publish([12], queue=0)
    group.publish([22], queue=1)
    first.resume.set()
    assert eventually(lambda: group.offsets() == [3, 3])
    assert second.handled in ([11, 12], [21, 22])
    assert sorted(first.handled + second.handled) == [10, 11, 12, 20, 21, 22]


def test_a_handler_that_outlasts_the_shutdown_keeps_its_queue(group):
    first = Handler(blocks_on=[1])
    second = Handler()
    leaving = group.join(first, shutdown_timeout=dt.timedelta())
    group.publish([0, 1, 2])
    assert eventually(lambda: 1 in first.begun)

    leaving.shutdown()

    assert group.offsets() == [1]
    assert waits_for_a_lock(group.join(second))
    first.resume.set()
    assert eventually(lambda: second.handled == [2])


def test_a_member_waits_for_the_lock_of_a_crashed_one_and_never_releases_it(group, caplog):
    assert group.lock("crashed")
    group.publish([0])
    handler = Handler()

    member = group.join(handler)

    assert waits_for_a_lock(member)
    assert eventually(lambda: "60 s after a crash" in caplog.text)
    member.shutdown()
    assert handler.begun == []
    assert not group.lock("another")


def test_a_member_that_has_lost_its_lock_neither_handles_nor_commits(group, gate):
    handler = Handler(blocks_on=[0])
    member = group.join(handler, through=f"127.0.0.1:{gate.port}")
    group.publish([0, 1])
    assert eventually(lambda: handler.begun)
    (member_id,) = group.members()

    with gate.silent():
        assert eventually(lambda: group.unlock(member_id) or group.lock("successor"))
    assert waits_for_a_lock(member)
    handler.resume.set()
    assert eventually(lambda: handler.handled)
    member.shutdown()

    assert handler.begun == [0]
    assert group.offsets() == [0]


def test_no_handler_starts_under_a_lock_that_was_not_renewed(group, gate, monkeypatch):
    handler = Handler(blocks_on=[0])
    group.publish([0, 1])
    monkeypatch.setattr(queue_reader, "_LOCK_TRUST_SECONDS", 1.5)
    member = group.join(handler, through=f"127.0.0.1:{gate.port}")
    assert eventually(lambda: handler.begun)
    source = member._consumer.source
    readers = source._readers["broker-a"]._readers

    with gate.silent():
        assert eventually(lambda: not any(reader.is_locked for reader in list(readers.values())))
        handler.resume.set()
        assert eventually(lambda: source._lanes.runnable == 0)
        assert handler.begun == [0]

    assert eventually(lambda: handler.handled == [0, 1])


def test_after_a_broker_restart_the_former_holder_gets_its_lock_first(group, gate, monkeypatch):
    assert group.lock("holder")
    member = group.join(Handler(), through=f"127.0.0.1:{gate.port}")
    assert waits_for_a_lock(member)
    monkeypatch.setattr(broker_reader, "_RELOCK_SECONDS", 60)

    with gate.shut():
        assert eventually(lambda: not member.check_health().is_ready and not group.members())
        group.unlock("holder")  # a restart forgets all locks

    assert eventually(lambda: member.check_health().is_ready)
    assert group.lock("holder")


def test_a_leaving_queue_keeps_its_lock_renewed_while_its_handler_runs(group, monkeypatch):
    group.set_queue_count(2)
    first = Handler(blocks_on=[0])
    holder = group.join(first)
    group.publish([0], queue=0)
    group.publish([0], queue=1)
    assert eventually(lambda: len(first.begun) == 2)
    assert waits_for_a_lock(group.join(Handler()))
    renewals = []
    lock = GroupSession.lock

    def record(session, queues):
        granted = lock(session, queues)
        if session.member is holder._consumer.source._member:
            renewals.append({queue.number for queue in granted if queue.topic == group.topic})
        return granted

    monkeypatch.setattr(GroupSession, "lock", record)

    assert eventually(lambda: len(renewals) >= 3)
    assert renewals[:3] == [{0, 1}] * 3


def test_a_rejected_final_commit_is_repeated_before_the_queue_is_unlocked(group, monkeypatch):
    monkeypatch.setattr(queue_reader, "COMMIT_SECONDS", 600)
    handler = Handler()
    member = group.join(handler)
    group.publish([0])
    assert eventually(lambda: handler.handled)
    rejections = [Response(ResponseCode.SYSTEM_BUSY, "busy", b"", {})] * 3
    commit = GroupSession.commit

    def reject_at_first(session, queue, offset):
        if rejections:
            raise RequestRejectedError(RequestCode.UPDATE_CONSUMER_OFFSET, rejections.pop())
        commit(session, queue, offset)

    monkeypatch.setattr(GroupSession, "commit", reject_at_first)

    member.shutdown()

    assert group.offsets() == [1]
    assert group.lock("successor")


def test_a_reconnection_does_not_shorten_the_backoff_of_a_failed_event(group, gate):
    group.set_queue_count(2)
    handler = Handler(fails_on=[0])
    backoff = dt.timedelta(minutes=5)
    group.join(
        handler,
        through=f"127.0.0.1:{gate.port}",
        reconsume_backoff_base=backoff,
        reconsume_backoff_cap=backoff,
    )
    group.publish([0])
    assert eventually(lambda: handler.begun)

    gate.cut()
    group.publish([1], queue=1)

    assert eventually(lambda: group.offsets() == [0, 1])
    assert handler.begun == [0, 1]


def test_a_member_follows_a_broker_to_its_new_address(group, gate):
    real = ("127.0.0.1", name_server_port().number)
    old_routes = renaming_name_server(real, broker_port().address, f"127.0.0.1:{gate.port}")
    name_server = group.enter_context(TcpGate(group.enter_context(old_routes)))
    handler = Handler()
    group.join(handler, name_server=f"127.0.0.1:{name_server.port}")

    with gate.shut():
        name_server.server = real
        group.publish([0])

        assert eventually(lambda: handler.handled == [0])


def test_an_expired_lock_that_is_granted_again_restarts_at_the_brokers_offset():
    reader = a_reader(5)

    reader.record_lock(is_granted=True, requested_at=time.monotonic())

    assert reader.is_locked
    assert reader.position is None


@pytest.mark.parametrize("ending", ["exit", "leave_process", "multiprocessing"])
def test_an_exit_without_a_shutdown_commits_and_unlocks(group, ending):
    group.publish([0])

    result = run_program(f"{_PROGRAMS}:exit_without_shutdown", group.topic, group.name, ending)

    assert result.returncode == 3, result.stderr
    assert group.offsets() == [1]
    assert group.lock("successor")


def test_a_forked_child_can_consume_and_does_not_keep_its_parent_in_the_group(group):
    group.publish([0])
    with child.started(f"{_PROGRAMS}:consume_in_a_forked_child", group.topic, group.name) as parent:
        parent.wait_for_line("the child has consumed")
        assert len(group.members()) == 1

        parent.process.kill()

        assert eventually(lambda: group.members() == [])
