"""Look-ups by text, versions and the data-sync hook with in-memory repositories."""

import datetime as dt
import uuid

import attrs
import pytest

from pragmatic_ddd.domain import AggregateRoot, DomainEvent, TrackedList
from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_local import (
    InMemoryOutboxStore,
    InMemoryReconcileDedup,
    InMemoryRepository,
)
from tests.unit.application.orders import work_on


class Synced(DomainEvent, name="unit.shelf.synced"):
    pass


class Shelf(AggregateRoot, name="unit.shelf"):
    books: TrackedList[str] = attrs.field(factory=TrackedList)

    def trigger_data_sync_hook(self):
        self.collect_event(Synced(aggregate_id=self.id))


@attrs.frozen
class Library:
    store = attrs.field(factory=InMemoryOutboxStore)
    shelves = attrs.field()

    @shelves.default
    def _new_shelves(self):
        return InMemoryRepository(Shelf, self.store.transactions)

    def work(self):
        return work_on(self.store, {Shelf: self.shelves})


@pytest.mark.parametrize("key", [7, uuid.UUID(int=7)])
def test_an_aggregate_is_found_by_the_id_of_its_event(key):
    library, text = Library(), Synced(aggregate_id=key).aggregate_id
    with library.work() as work:
        work.add(shelf := Shelf(id=key))
        assert work.get(Shelf, text) is shelf
        work.commit()

    assert library.shelves.current_version(text) == 1
    with library.work() as work:
        assert work.get(Shelf, text) is work.get(Shelf, key)


def test_reconciliation_treats_an_id_and_its_text_as_one_view():
    dedup = InMemoryReconcileDedup(dt.timedelta(hours=1))

    assert dedup.begin("shelves", 7)
    assert not dedup.begin("shelves", "7")
    dedup.forget("shelves", 7)
    assert dedup.begin("shelves", "7")


def test_the_hook_runs_once_for_each_write_including_the_removal():
    library = Library()
    for step in (
        lambda work: work.add(Shelf(id=1)),
        lambda work: work.register(work.get(Shelf, 1)),
        lambda work: work.remove(work.get(Shelf, 1)),
    ):
        with library.work() as work:
            step(work)
            work.commit()

    assert [message.aggregate_version for message in library.store.messages()] == [1, 2, 3]


def test_the_second_of_two_changes_to_a_tracked_collection_fails():
    library = Library()
    library.shelves.save(Shelf(id=1))
    first, second = library.work(), library.work()
    for work in (first, second):
        work.register(work.get(Shelf, 1), logic=lambda shelf: shelf.books.append("Emma"))
    first.commit()

    with pytest.raises(ConcurrencyError):
        second.commit()
