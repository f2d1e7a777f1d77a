"""The checks of `make faults`: which violations they report and which they excuse."""

import datetime as dt
import json
import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from tests.acceptance.faults.broker.journal import Copy
from tests.acceptance.faults.children import Child
from tests.acceptance.faults.crew import Crew
from tests.acceptance.faults.diary import Note
from tests.acceptance.faults.kill.failpoint import FAILPOINTS
from tests.acceptance.faults.kill.play import Task
from tests.acceptance.faults.kill.run import ALLOWED_SECONDS, KillRun, longest_recovery
from tests.acceptance.faults.lateness import Journey, journeys, waited_without_need
from tests.acceptance.faults.rows import UnsentRow
from tests.acceptance.faults.rules import broken_rules, late_recoveries
from tests.acceptance.faults.stage import Stage
from tests.acceptance.faults.verdict import judge, unexcused
from tests.acceptance.tally import tally

RELAY, ANOTHER = 11, 12
GRACE = 10.0


def a_copy(
    event_id: str,
    *,
    of: str = "a",
    version: int = 1,
    index: int = 0,
    sender: int = RELAY,
    at: float,
) -> Copy:
    return Copy(
        event_id=event_id,
        aggregate_id=of,
        version=version,
        index=index,
        kind="moved",
        sender=sender,
        at=at,
    )


def a_note(what: str, *event_ids: str, at: float, by: int = RELAY, until: float = 0.0) -> Note:
    return Note(process=by, at=at, what=what, event_ids=event_ids, until=until)


def a_journey(event_id: str, stored_at: float, arrived_at: float, *, of: str = "a") -> Journey:
    return Journey(event_id=event_id, aggregate_id=of, stored_at=stored_at, arrived_at=arrived_at)


def late(made: list[Journey], *notes: Note) -> list[str]:
    return [journey.event_id for journey in waited_without_need(made, notes, GRACE)]


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage.new("sqlite", folder=tmp_path, broker_port=0, config=OutboxRelayConfig())


def test_each_overtaken_event_is_counted_once() -> None:
    arrived = [
        a_copy("e1", version=1, at=1.0),
        a_copy("e3", version=3, at=2.0),
        a_copy("e2", version=2, at=3.0),
        a_copy("e2b", version=2, index=1, at=4.0),
        a_copy("of another", of="b", version=1, at=5.0),
    ]

    seen = tally(arrived)

    assert (seen.received, seen.duplicates, seen.overtaken) == (5, 0, 2)


def test_a_duplicate_does_not_count_as_overtaking() -> None:
    arrived = [
        a_copy("e1", at=1.0),
        a_copy("e2", version=2, at=2.0),
        a_copy("e1", at=3.0),
    ]

    seen = tally(arrived)

    assert (seen.received, seen.duplicates, seen.overtaken) == (2, 1, 0)


def test_an_unexplained_duplicate_is_reported() -> None:
    first, second = a_copy("e1", at=1.0), a_copy("e1", sender=ANOTHER, at=2.0)
    notes = [a_note("claimed", "e1", at=0.5, until=60.0)]

    assert unexcused([first, second], notes, killed=()) == [second]
    assert unexcused([first, second], notes, killed=[RELAY]) == [second], "its lease still runs"


def test_an_unknown_outcome_excuses_exactly_one_duplicate() -> None:
    copies = [a_copy("e1", sender=sender, at=at) for at, sender in enumerate((RELAY, ANOTHER, 13))]

    assert unexcused(copies, [a_note("unconfirmed", "e1", at=0.5)], killed=()) == copies[2:]
    assert unexcused(copies, [a_note("unconfirmed", "e2", at=0.5)], killed=()) == copies[1:]


def test_an_unknown_outcome_excuses_no_duplicate_of_a_confirmed_send() -> None:
    first, second, third = (a_copy("e1", at=at) for at in (1.0, 2.0, 3.0))

    assert unexcused([first, second], [a_note("unconfirmed", "e1", at=2.5)], killed=()) == [second]
    assert unexcused([first, second, third], [a_note("unconfirmed", "e1", at=1.5)], killed=()) == [
        third
    ]


def test_a_duplicate_after_a_send_timeout_is_excused() -> None:
    copies = [a_copy("e1", at=2.0), a_copy("e1", at=3.0)]

    assert unexcused(copies, [a_note("unconfirmed", "e1", at=1.0)], killed=()) == []


def test_a_duplicate_is_excused_if_the_first_sender_died_and_its_lease_expired() -> None:
    notes = [a_note("claimed", "e1", at=0.5, until=2.0)]

    first, second = a_copy("e1", at=1.0), a_copy("e1", sender=ANOTHER, at=2.5)
    assert unexcused([first, second], notes, killed=[RELAY]) == []
    assert unexcused([first, second], notes, killed=[ANOTHER]) == [second]


def a_recovery(*unsent: UnsentRow, notes: Sequence[Note] = (), **replayed_at: float) -> float:
    """Return the recovery time of rows whose process died at 10, with one-second leases."""
    arrived = [a_copy(row.message_id, of=row.aggregate_id, at=15.0) for row in unsent]
    return longest_recovery(
        unsent,
        arrived,
        ready_at=10.0,
        leases_over_at=11.0,
        replayed_at=replayed_at,
        notes=notes,
    )


def test_recovery_time_starts_when_the_row_becomes_claimable() -> None:
    assert a_recovery(UnsentRow("e1", "a", 9.0, is_owned=False)) == 5.0
    assert a_recovery(UnsentRow("e1", "a", 10.5, is_owned=True)) == 4.5


def test_recovery_time_is_not_excused_beyond_the_longest_lease() -> None:
    assert a_recovery(UnsentRow("e1", "a", 14.0, is_owned=True)) == 4.0


def test_a_dead_letter_of_another_aggregate_does_not_excuse_a_slow_recovery() -> None:
    row = UnsentRow("e1", "a", 9.0, is_owned=False)

    assert (a_recovery(row, a=14.0), a_recovery(row, b=14.0)) == (1.0, 5.0)


def test_a_rejected_send_ends_its_recovery_and_delays_its_successors() -> None:
    refused, behind, other = (
        UnsentRow(name, of, 9.0, is_owned=False)
        for name, of in (("e1", "a"), ("e2", "a"), ("e3", "b"))
    )
    notes = [a_note("refused", "e1", at=at) for at in (9.5, 11.0, 12.0)]

    assert a_recovery(refused, notes=notes) == 1.0
    assert a_recovery(refused, behind, notes=notes) == 1.0, "e1 came at 15, and e2 as soon"
    assert a_recovery(refused, other, notes=notes) == 5.0
    assert a_recovery(refused, notes=notes[:1]) == 5.0, "it was before the end"


@pytest.mark.parametrize(
    "figures",
    [
        {"contention": {"sqlite": {"duplicates": 1, "two_relays_hot_1_vs_one": 1.0}}},
        {"contention": {"sqlite": {"duplicates": 0, "two_relays_hot_1_vs_one": 0.4}}},
        {"eager_ordered": {"duplicates_outside_window": 1}},
        {"eager_ordered": {"waited_for_grace": 1}},
        {"outage": {"rows": 1000, "sent_after": 999}},
        {"restart": {"rocketmq": {"problems": ["restart rocketmq: nobody came"]}}},
        {"stale_owner": {"writes_refused": 0}},
    ],
)
def test_a_figure_that_violates_a_guarantee_is_reported(figures: dict[str, Any]) -> None:
    assert len(broken_rules(figures)) == 1
    assert late_recoveries(figures) == []


def test_a_late_recovery_is_reported_separately_from_a_violated_guarantee() -> None:
    on_time = {"recovery_max_s": 1.2, "recovery_s": 1.2, "recovery_allowed_s": 1.2, "problems": 0}
    late_one = {**on_time, "recovery_max_s": 1.3, "recovery_s": 1.4}
    report = {
        "kill": {"sqlite": late_one, "mariadb": on_time},
        "restart": {"postgresql": late_one, "mariadb": on_time, "rocketmq": {"problems": []}},
    }

    assert late_recoveries(report) == [
        "kill.sqlite.recovery_max_s is 1.3, above 1.2",
        "restart.postgresql.recovery_s is 1.4, above 1.2",
    ]
    assert broken_rules(report) == []


@pytest.mark.parametrize("seconds", [ALLOWED_SECONDS, ALLOWED_SECONDS + 0.01])
def test_a_recovery_is_late_when_it_took_longer_than_allowed(
    seconds: float, tmp_path: Path
) -> None:
    task = Task(
        failpoint=FAILPOINTS[0], database="sqlite", passage=1, folder=tmp_path, broker_port=0
    )

    assert KillRun(task=task, recovery_seconds=seconds).is_late == (seconds > ALLOWED_SECONDS)


def test_a_late_event_without_a_failure_is_reported() -> None:
    made = [a_journey("on time", 0.0, 9.9), a_journey("late", 0.0, 10.1)]

    assert late(made) == ["late"]


@pytest.mark.parametrize("trouble", ["refused", "unconfirmed", "left_to_relay"])
def test_a_failure_in_the_same_aggregate_excuses_a_late_event(trouble: str) -> None:
    elder, late_one = a_journey("elder", 0.0, 15.0), a_journey("late", 1.0, 15.1)

    assert late([elder, late_one], a_note(trouble, "elder", at=0.5)) == []


def test_a_failure_excuses_a_late_event_only_for_the_grace_period() -> None:
    elder = a_journey("elder", 0.0, 3.0)
    in_time, late_one = a_journey("in time", 1.0, 12.9), a_journey("late", 1.0, 13.1)

    assert late([elder, in_time, late_one], a_note("refused", "elder", at=0.5)) == ["late"]


def test_a_failure_in_another_aggregate_does_not_excuse_a_late_event() -> None:
    made = [a_journey("elder", 0.0, 15.0, of="b"), a_journey("late", 0.0, 15.1)]

    assert late(made, a_note("refused", "elder", at=0.5)) == ["late"]


def test_a_resolved_failure_or_that_of_a_successor_does_not_excuse_a_late_event() -> None:
    over, late_one = a_journey("over", 0.0, 0.9), a_journey("late", 1.0, 15.0)
    younger = a_journey("younger", 1.5, 17.0)
    notes = [a_note("refused", "over", at=0.5), a_note("left_to_relay", "younger", at=1.5)]

    assert late([over, late_one, younger], *notes) == ["late"]


def test_a_run_is_judged_by_what_was_committed(stage: Stage, tmp_path: Path) -> None:
    journal = tmp_path / "journal.jsonl"
    with stage.built():
        stage.open_accounts(["a"], moves=3)
        outbox = stage.tables()[1]
        store = SqlAlchemyOutboxStore(stage.judges_engine(), outbox)
        store.store([a_message(f"e{version}", of="a", version=version) for version in (1, 2, 3)])
        arrived = [
            a_copy("e2", version=2, at=1.0),
            a_copy("e1", version=1, at=2.0),
            a_copy("e1", version=1, sender=ANOTHER, at=3.0),
            a_copy("never committed", version=4, at=4.0),
        ]
        lines = [json.dumps(attrs.asdict(arrival)) for arrival in arrived]
        journal.write_text("\n".join([*lines, '{"half a li']))
        stage.diary.error("something")

        verdict = judge(stage, journal)

        assert attrs.asdict(verdict) == {
            "events": 3,
            "lost": 1,
            "phantoms": 1,
            "overtaken": 1,
            "duplicates": 1,
            "outside_window": 1,
            "errors": 1,
        }
        assert stage.unsent() == 3


def test_an_event_without_its_change_is_a_phantom(stage: Stage, tmp_path: Path) -> None:
    with stage.built():
        stage.open_accounts(["a", "b"], moves=1)
        store = SqlAlchemyOutboxStore(stage.judges_engine(), stage.tables()[1])
        store.store([a_message("e1", of="a"), a_message("e2", of="a", version=2)])

        assert judge(stage, tmp_path / "none").phantoms == 2, "one too many, and one too few"


def test_latency_is_measured_from_the_insert_to_the_first_delivery(
    stage: Stage, tmp_path: Path
) -> None:
    journal = tmp_path / "journal.jsonl"
    with stage.built():
        outbox = stage.tables()[1]
        engine = stage.judges_engine()
        long_ago = dt.datetime.fromtimestamp(100, dt.UTC)
        store = SqlAlchemyOutboxStore(engine, outbox)
        store.store([a_message("e1", of="a"), a_message("on its way", of="b")])
        with engine.begin() as connection:
            connection.execute(sa.update(outbox).values(created_at=long_ago))
        arrived = [a_copy("e1", at=101.5), a_copy("e1", at=300.0)]
        journal.write_text("".join(json.dumps(attrs.asdict(arrival)) + "\n" for arrival in arrived))

        (made,) = journeys(stage, journal)

        assert (made.event_id, made.aggregate_id, made.seconds) == ("e1", "a", 1.5)


def a_process(*command: str) -> Child:
    return Child(command[0], os.posix_spawnp(command[0], command, os.environ))


def test_failed_and_timed_out_processes_are_reported(tmp_path: Path) -> None:
    crew = Crew(tmp_path / "log")
    well, failing, endless = a_process("true"), a_process("false"), a_process("sleep", "60")

    assert crew.wait([well, failing], deadline=time.monotonic() + 30)
    assert not crew.wait([endless], deadline=0.0)
    assert not crew.wait_for(lambda: False, 0.0, "what never comes")
    endless.send(signal.SIGKILL)
    crew.end([endless])

    assert [problem.partition(":")[0] for problem in crew.problems] == [
        "false ended by 1",
        "sleep still runs when the time is over",
        "waited 0 s for what never comes",
        "sleep ended by -9",
    ]
