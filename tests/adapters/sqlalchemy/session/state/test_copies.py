"""A copy of a flushed aggregate, such as a cache entry, does not repeat the original's events."""

import copy
import pickle

import pytest
from sqlalchemy.orm import make_transient

from tests.support.sqlalchemy.databases import shop
from tests.support.sqlalchemy.models import Order, Ticket

__all__ = ["shop"]


def unpickled(aggregate):
    return pickle.loads(pickle.dumps(aggregate))  # own data


@pytest.mark.parametrize("attach", ["merge", "add"])
@pytest.mark.parametrize("duplicate", [unpickled, copy.deepcopy])
@pytest.mark.parametrize("is_expunged", [False, True])
def test_a_copy_made_before_the_commit_stores_only_its_own_events(
    shop, duplicate, attach, is_expunged
):
    with shop.sessions.begin() as session:
        session.add(order := Order.place("o1"))
        session.flush()
        order.say_paid()
        if is_expunged:
            session.expunge(order)
        cached = duplicate(order)
    with shop.sessions.begin() as session:
        (getattr(session, attach)(cached) or cached).pay()

    assert shop.places() == [
        ("order.placed", "o1", 1, 0),
        ("order.paid", "o1", 1, 1),
        ("order.paid", "o1", 2, 0),
    ]


def test_a_flushed_aggregate_with_a_deferred_event_can_be_pickled(shop):
    with shop.sessions.begin() as session:
        session.add(ticket := Ticket(title="lamp"))
        ticket.open()
        session.flush()
        assert not unpickled(ticket).triggered_events

    assert shop.rows() == ["happened"]


@pytest.mark.parametrize("is_copied_before_rollback", [False, True])
def test_a_copy_of_a_rolled_back_insert_is_stored_with_its_events(shop, is_copied_before_rollback):
    with shop.sessions() as session:
        session.add(order := Order.place("o1"))
        session.flush()
        early = unpickled(order)
        session.rollback()
    with shop.sessions.begin() as session:
        session.merge(early if is_copied_before_rollback else unpickled(order))

    assert shop.rows() == ["order.placed"]


def test_a_cleared_copy_of_a_flushed_aggregate_can_be_merged_under_a_new_id(shop):
    with shop.sessions.begin() as session:
        session.add(order := Order(id="o1", lines=[]))
        order.say_paid()
        session.flush()
        clone = copy.deepcopy(order)
    make_transient(clone)
    clone.id = "o2"
    clone.clear_work_unit_state()
    with shop.sessions.begin() as session:
        session.merge(clone)

    assert shop.places() == [("order.paid", "o1", 1, 0)]
    assert set(shop.orders()) == {"o1", "o2"}
