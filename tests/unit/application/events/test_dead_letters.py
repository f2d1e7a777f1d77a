"""Describing, redriving and discarding consumer dead letters, without a broker."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.application.events.dead_letters import (
    dead_letter_of,
    discard_in_batches,
    redrive_attributes,
    redrive_in_batches,
    required_group,
)
from pragmatic_ddd.errors import ConfigurationError


def a_letter(letter_id="1", *, of="a", body=b"{}", topic="events", **details):
    attributes = {"specversion": "1.0", "id": letter_id, "type": "paid", "subject": of}
    return dead_letter_of(letter_id, attributes, body, topic=topic, details=details)


def ids_in(batch):
    return [letter.id for letter, _ in batch]


def test_a_group_is_required():
    assert required_group("shop", "kafka") == "shop"
    with pytest.raises(ConfigurationError, match=r"kafka\.consumer-group"):
        required_group(None, "kafka")


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"of": ""}, "not a valid CloudEvent"),
        ({"topic": ""}, "not recorded"),
        ({"topic": "shop-dead-letter"}, "redrive the original"),
    ],
)
def test_a_dead_letter_that_cannot_be_redriven_reports_its_problem(changes, problem):
    assert problem in a_letter(**changes).problem


def test_malformed_details_are_omitted():
    letter = a_letter(dead_letter_at="yesterday", dead_letter_attempts="many")

    assert (letter.failed_at, letter.attempts, letter.problem) == (None, None, None)


def test_a_copy_is_addressed_to_the_group():
    letter = a_letter(dead_letter_at="2026-03-14T15:00:00", dead_letter_error="no shelf")

    attributes, failed_at = redrive_attributes(letter, "shop")

    assert attributes["consumergroup"] == "shop"
    assert "dead_letter_error" not in attributes
    assert failed_at == dt.datetime(2026, 3, 14, 15, tzinfo=dt.UTC).isoformat()


@pytest.mark.parametrize(("failing", "removed"), [("1", ["2"]), ("3", ["1", "2"])])
def test_a_failed_send_stops_its_successors_and_removes_only_confirmed_letters(failing, removed):
    letters = [(a_letter(str(n), of=name), None) for n, name in enumerate("abaa", start=1)]
    sent, gone = [], []

    def send(batch):
        sent.extend(ids_in(batch))
        return [OSError("full") if letter_id == failing else None for letter_id in ids_in(batch)]

    with pytest.raises(OSError, match="full"):
        redrive_in_batches(
            letters, list("1234"), print, send=send, remove=lambda batch: gone.extend(ids_in(batch))
        )

    assert gone == removed
    assert sent == sorted([failing, *removed])


@pytest.mark.parametrize(
    ("events", "order"),
    [
        (["a 0 2 0 2", "b 0 7 0 0", "a 0 1 1 1", "a 0 1 0 1"], "3120"),
        (["a 1 1 0 2", "a 0 9 0 1"], "10"),
        (["a 0 9 0 1", "a 0 1 0 2"], "01"),
        (["a 0 0 1 1", "a 0 0 0 1"], "01"),
        (["a 0 2 0 2", "a x 1 0 1"], "01"),
        (["a 0 2 0 2", "a 0 1 0 x"], "01"),
    ],
    ids=["versions", "epochs", "recreated", "unversioned", "invalid epoch", "invalid time"],
)
def test_an_aggregates_letters_are_redriven_by_position_if_their_times_agree(events, order):
    letters, sent = [], []
    for number, event in enumerate(events):
        *values, second = event.split()
        names = ["subject", "aggregateepoch", "aggregateversion", "eventindex"]
        headers = dict(zip(names, values, strict=True), time=f"2026-03-14T15:00:0{second}Z")
        letters.append((attrs.evolve(a_letter(str(number), of=values[0]), headers=headers), None))

    def send(batch):
        sent.extend(batch)
        return [None] * len(batch)

    redrive_in_batches(letters, ids_in(letters), print, send=send, remove=len)

    assert sent == [letters[int(number)] for number in order]


def test_a_letter_with_a_problem_is_not_redriven():
    letters = [(a_letter(topic=""), None)]

    assert redrive_in_batches(letters, ["1"], print, send=pytest.fail, remove=pytest.fail) == 0


@pytest.mark.parametrize(("body", "sizes"), [(b"{}", [100, 2]), (b" " * 20_000, [53, 49])], ids=len)
def test_batches_are_limited_in_number_and_size(body, sizes):
    letters = [(a_letter(str(number), body=body), None) for number in range(110)]
    progress = []

    assert discard_in_batches(letters, ids_in(letters[:102]), progress.append, remove=len) == 102
    assert progress == sizes
