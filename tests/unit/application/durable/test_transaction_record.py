"""What a handler's transaction has done decides the result of its failure."""

import logging

import pytest

from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd.application.durable.transaction_record import UNDONE_COMMIT
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError, UnitOfWorkError
from tests.unit.application.durable.builders import a_queue, labels_of, progress, queues


def fail_after(harness, step, error=None):
    """Make the call for ``a1`` pass its ``HandlerCall`` to a function, and then fail."""

    def fail():
        step(current_call.get())
        raise error or ValueError("invalid address")

    harness.actions["a1"] = fail


def marking(claimed):
    marks = [delivery for queue in claimed for delivery in queue.deliveries]
    return lambda call: call.transaction.note_marks(marks)


def open_marks(queue):
    return labels_of(queue.result.open_marks)


def test_a_failure_after_an_early_commit_makes_dead_letters_of_the_whole_batch(harness):
    claimed = queues("a1 a2 b1")
    fail_after(harness, marking(claimed))
    harness.store.done += ["a1", "a2", "b1"]

    harness.process(claimed, marks_deliveries=True)

    assert progress(claimed) == [(0, "dead letter"), (0, "dead letter")]
    assert [open_marks(queue) for queue in claimed] == [["a1", "a2"], ["b1"]]
    assert all(queue.result.is_committed_early for queue in claimed)
    assert "ValueError: invalid address" in claimed[0].result.error


def test_a_failure_whose_marks_were_rolled_back_is_retried(harness):
    claimed = queues("a1")
    fail_after(harness, marking(claimed))

    harness.process(claimed, marks_deliveries=True)

    assert progress(claimed) == [(0, "retry 1 s")]
    assert not claimed[0].result.is_committed_early


@pytest.mark.parametrize(
    ("labels", "results"), [("a1", ["retry 1 s"]), ("a1 b1", ["wait 0.5 s", "wait 0.5 s"])]
)
def test_marks_that_cannot_be_checked_are_left_to_the_release(harness, caplog, labels, results):
    claimed = queues(labels)
    fail_after(harness, marking(claimed))
    harness.store.errors["is_any_done"] = OutboxStoreError("down")

    harness.process(claimed, marks_deliveries=True)

    assert harness.calls == [labels]
    assert progress(claimed) == [(0, result) for result in results]
    assert [open_marks(queue) for queue in claimed] == [[label] for label in labels.split()]
    assert [record.levelno for record in caplog.records] == [logging.WARNING] * len(claimed)


def test_a_worker_does_not_wait_for_that_check_during_an_outage(harness):
    claimed = queues("a1")
    fail_after(harness, marking(claimed), InboxUnavailableError("down"))
    harness.store.hold("is_any_done")

    harness.process(claimed, marks_deliveries=True)

    assert open_marks(claimed[0]) == ["a1"]


def test_the_librarys_own_commit_is_not_an_early_one(harness):
    queue = a_queue()

    def commit(call):
        marking([queue])(call)
        call.transaction.note_savepoint_commit()
        call.begin_commit()
        harness.store.done.append("a1")

    fail_after(harness, commit)
    harness.process([queue], marks_deliveries=True)

    assert progress([queue]) == [(0, "retry 1 s")]
    assert queue.result.error == "ValueError: invalid address"


def test_a_failure_says_that_it_has_undone_the_handlers_commit(harness):
    queue = a_queue()
    fail_after(harness, lambda call: call.transaction.note_savepoint_commit())

    harness.process([queue])

    assert UNDONE_COMMIT in queue.result.error


def test_a_rejected_commit_is_a_dead_letter_even_if_the_handler_raises_another_error(harness):
    claimed = queues("a1 b1")
    rejection = UnitOfWorkError("a handler must not commit")
    fail_after(harness, lambda call: call.transaction.note_refused_commit(rejection))

    harness.process(claimed)

    assert progress(claimed) == [(0, "dead letter"), (1, None)]
    assert "must not commit" in claimed[0].result.error
