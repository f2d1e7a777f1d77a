"""The calls that end during one commit share the next, and do not depend on each other."""

import pytest

from pragmatic_ddd.errors import OutboxStoreError
from tests.unit.application.durable.builders import progress, queues


@pytest.fixture
def first_commit(harness):
    """The commit of ``z1`` is in flight until this event is set."""
    gate = harness.store.hold("complete")
    harness.process_in_thread(queues("z1"))
    return gate


def end_together(harness, labels):
    claimed = queues(labels)
    for queue in claimed:
        harness.simulation.start_thread("worker", lambda queue=queue: harness.process([queue]))
    harness.simulation.run()
    return claimed


def test_calls_that_end_one_after_the_other_commit_by_themselves(harness):
    end_together(harness, "a1")
    end_together(harness, "b1")

    assert harness.store.commits == ["a1", "b1"]
    assert harness.store.times["complete_each"] == []


def test_calls_that_end_during_a_commit_share_one_and_wait_for_it(
    harness, simulation, first_commit
):
    shared_commit = harness.store.hold("complete_each")
    claimed = end_together(harness, "a1 b1")
    assert progress(claimed) == [(0, None), (0, None)]

    shared_commit.set()
    simulation.run()

    assert harness.store.commits == ["a1 b1"]
    assert progress(claimed) == [(1, None), (1, None)]


@pytest.mark.parametrize(("seconds_later", "commits"), [(0, ["c1 d1"]), (0.5, ["c1", "d1"])])
def test_sharing_continues_only_briefly_after_a_shared_commit(
    harness, simulation, first_commit, seconds_later, commits
):
    end_together(harness, "a1 b1")
    first_commit.set()
    simulation.run(seconds_later)

    end_together(harness, "c1 d1")

    assert harness.store.commits == ["a1 b1", "z1", *commits]


def test_a_batch_has_its_own_commit(harness, first_commit):
    harness.process(queues("a1 b1"))

    assert harness.store.commits == ["a1 b1"]


def test_only_the_call_whose_claim_is_lost_fails(harness, first_commit):
    harness.store.lost.add("a1")

    assert progress(end_together(harness, "a1 b1")) == [(0, "wait 0.5 s"), (1, None)]


def test_an_outage_leaves_all_shared_marks_to_the_release(harness, first_commit):
    harness.store.errors["complete_each"] = OutboxStoreError("down")

    assert [queue.unmarked for queue in end_together(harness, "a1 b1")] == [1, 1]


def test_each_call_commits_by_itself_after_an_unexpected_error(harness, first_commit):
    harness.store.errors["complete_each"] = KeyError("a bug")

    end_together(harness, "a1 b1")

    assert harness.store.commits == ["a1", "b1"]


def test_each_call_commits_by_itself_after_the_close(harness, first_commit):
    harness.processor.completions.close()

    end_together(harness, "a1 b1")

    assert harness.store.commits == ["a1", "b1"]
