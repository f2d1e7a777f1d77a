"""Queries omit a removed aggregate, while the program can still move what refers to it."""

import contextlib
import tracemalloc

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy import Repository
from tests.adapters.sqlalchemy.session.ownership.library import (
    Author,
    Book,
    Card,
    Contract,
    Draft,
    Loan,
    Room,
    Shelf,
    Sign,
    Stamp,
    ids,
    on_every_database,
)


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("flushes", [False, True])
def test_a_removal_spares_an_aggregate_that_was_reassigned(library, is_loaded, flushes):
    library.insert(Contract, [1, 2], version=1, author_id=1)

    with library.command() as work:
        duplicate = work.get(Author, 1)
        if is_loaded:
            assert len(duplicate.contracts) == 2
        work.get(Contract, 1).author_id = 2
        if flushes:
            work.session.flush()
        work.remove(duplicate)

    assert library.stored(Contract.author_id) == {1: 2}


@pytest.mark.parametrize("uses_session", [False, True])
def test_it_spares_the_children_that_have_left_a_dynamic_list(library, uses_session):
    library.insert(Draft, [1, 2], author_id=1)

    with library.command() as work:
        duplicate = work.get(Author, 1)
        assert duplicate.contracts == []  # otherwise the cascade's load of them would flush
        work.session.get(Draft, 1).author = work.get(Author, 2)
        remove = work.session.delete if uses_session else work.remove
        remove(duplicate)

    assert library.stored(Draft.author_id) == {1: 2}


def test_get_in_a_plain_session_returns_a_deleted_aggregate_until_the_flush(library):
    with orm.Session(library.engine) as session:
        author = session.get(Author, 1)
        session.delete(author)
        assert session.get(Author, 1) is author

        session.flush()
        assert session.get(Author, 1) is None


@on_every_database
def test_rows_can_be_moved_after_a_query_has_omitted_the_aggregate(library):
    library.insert(Sign, [1], shelf_id=1)

    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        assert (ids(work, Shelf), ids(work, Book)) == ([2], [21])
        work.add(Shelf(id=3, room_id=1))
        work.session.execute(sa.update(Sign).values(shelf_id=3))

    assert library.stored(Sign.shelf_id) == {1: 3}


def test_a_flush_keeps_an_aggregate_that_another_refers_to(library):
    with library.command() as work:
        work.remove(work.get(Room, 1))
        work.session.flush()
        assert ids(work, Room) == [2]
        work.get(Shelf, 1).room_id = 2

    assert library.stored(Shelf.room_id) == {1: 2, 2: 2}


@pytest.mark.parametrize(("count", "signs"), [(100, [1]), (101, [])])
def test_a_query_deletes_the_aggregates_once_there_are_many(library, count, signs):
    library.insert(Shelf, range(3, 3 + count), version=1, room_id=1)
    library.insert(Sign, [1], shelf_id=3)

    with library.command() as work:
        for shelf in work.session.scalars(sa.select(Shelf).where(Shelf.id > 2)).all():
            work.remove(shelf)

        assert (ids(work, Shelf), ids(work, Sign)) == ([1, 2], signs)


@on_every_database
def test_an_omitted_aggregate_frees_an_undeclared_unique_key(library):
    library.sql("CREATE UNIQUE INDEX shelf_names ON shelves (name)")

    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        assert ids(work, Shelf) == [2]
        work.add(Shelf(id=3, room_id=1, name="shelf 1"))

    assert library.stored(Shelf.name) == {2: "shelf 2", 3: "shelf 1"}


def test_an_omitted_aggregate_frees_the_keys_of_its_children(library):
    library.insert(Loan, [1], book_id=11)

    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        assert ids(work, Book) == [21]
        work.get(Shelf, 2).books.append(Book(id=11))
        assert ids(work, Book) == [11, 21]

    assert library.stored(Book.shelf_id) == {11: 2, 21: 2}
    assert library.stored(Loan.book_id) == {1: 11}


@pytest.mark.parametrize("uses_statement", [False, True])
def test_what_an_omitted_aggregate_refers_to_can_be_deleted(library, uses_statement):
    library.insert(Contract, [1], version=1, author_id=1)

    with library.command() as work:
        work.remove(work.get(Contract, 1))
        assert ids(work, Contract) == []
        if uses_statement:
            work.session.execute(sa.delete(Author).filter_by(id=1))
        else:
            work.session.delete(work.get(Author, 1))
        assert ids(work, Author) == [2]

    assert library.stored(Contract.author_id) == {}


@on_every_database
def test_a_cascade_to_an_aggregate_with_changed_children_is_not_a_conflict(library):
    with library.command() as work:
        work.get(Shelf, 1).books.append(Book(id=13))
        work.session.delete(work.get(Room, 1))
        assert ids(work, Shelf) == [2]

    assert library.stored(Book.shelf_id) == {21: 2}


@pytest.mark.parametrize("uses_repository", [False, True])
def test_the_memory_for_a_removal_does_not_grow_with_its_cascade(library, uses_repository):
    library.insert(Book, range(100, 20_000), shelf_id=1)

    with library.command() as work, contextlib.ExitStack() as cleanup:
        remover = Repository(Shelf, work.session) if uses_repository else work
        shelf = work.get(Shelf, 1)
        tracemalloc.start()
        cleanup.callback(tracemalloc.stop)
        remover.remove(shelf)
        work.session.flush()
        _, peak_bytes = tracemalloc.get_traced_memory()

    assert peak_bytes < 4 * 2**20
    assert library.stored(Book.shelf_id) == {21: 2}


def test_a_join_to_an_alias_does_not_find_the_aggregate(library):
    book = orm.aliased(Book)
    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        query = sa.select(sa.func.count(Shelf.id)).join(book, book.shelf_id <= Shelf.id)

        assert work.session.scalar(query) == 1


@pytest.mark.parametrize(
    ("condition", "signs"), [("1 = 1", [1]), ("0 < (SELECT count(*) FROM BOOKS)", [])]
)
def test_sql_text_deletes_the_aggregate_only_if_it_names_its_tables(library, condition, signs):
    library.insert(Sign, [1], shelf_id=1)

    with library.command() as work:
        work.remove(work.get(Shelf, 1))

        assert work.session.scalars(sa.select(Sign.id).where(sa.text(condition))).all() == signs


@pytest.mark.parametrize(("autoflush", "is_omitted"), [(True, False), (True, True), (False, True)])
def test_merge_replaces_a_removed_aggregate(library, autoflush, is_omitted):
    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        if is_omitted:
            assert ids(work, Shelf) == [2]
        work.session.autoflush = autoflush
        work.session.merge(Shelf(id=1, room_id=1, name="new", books=[Book(id=13)]))

    assert library.stored(Shelf.name) == {1: "new", 2: "shelf 2"}
    assert library.stored(Book.shelf_id) == {13: 1, 21: 2}


def test_merge_without_autoflush_raises_until_the_removal_is_flushed(library):
    replacement = Shelf(id=1, room_id=1, name="new")

    with library.command() as work, work.session.no_autoflush:
        work.remove(work.get(Shelf, 1))
        with pytest.raises(UnitOfWorkError, match=r"a removed Shelf.*call session\.flush\(\)"):
            work.session.merge(replacement)
        work.session.flush()
        work.session.merge(replacement)

    assert library.stored(Shelf.name) == {1: "new", 2: "shelf 2"}


def books_in_block(session):
    with session.no_autoflush:
        return session.scalars(sa.select(Book)).all()


def books_with_option(session):
    return session.scalars(sa.select(Book).execution_options(autoflush=False)).all()


def books_with_legacy_option(session):
    return session.query(Book).autoflush(False).all()  # SQLAlchemy's signature


@pytest.mark.parametrize("find", [books_in_block, books_with_option, books_with_legacy_option])
def test_a_query_without_autoflush_finds_the_children_until_the_next_flush(library, find):
    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        assert {book.id for book in find(work.session)} == {11, 12, 21}

        assert ids(work, Room) == [1, 2]  # it autoflushes, but deletes nothing

        assert {book.id for book in find(work.session)} == {21}


def test_a_link_to_a_removed_aggregate_can_be_removed(library):
    library.sql("INSERT INTO portraits VALUES (1, 1)")

    with library.command() as work:
        work.remove(work.get(Author, 1))
        work.get(Room, 1).portraits = []

    assert library.stored(Author.version) == {2: 1}


def test_the_links_of_an_omitted_aggregate_do_not_block_a_deletion(library):
    library.sql("DELETE FROM shelves", "INSERT INTO portraits VALUES (1, 1)")

    with library.command() as work:
        work.remove(work.get(Room, 1))
        assert ids(work, Room) == [2]
        work.session.delete(work.get(Author, 1))
        assert ids(work, Author) == [2]


def test_children_whose_key_has_another_python_type_are_removed(library):
    library.insert(Card, ["7"], version=1)
    library.insert(Stamp, [1, 2], card_id=7)

    with library.command() as work:
        card = work.get(Card, "7")
        work.remove(card)
        assert ids(work, Stamp) == []

    assert library.stored(Stamp.card_id) == {}


def test_an_insert_replaces_an_omitted_aggregate(library):
    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        assert ids(work, Shelf) == [2]
        upsert = sa.insert(Shelf).prefix_with("OR IGNORE")
        work.session.execute(upsert.values(id=1, room_id=1, version=1, name="new"))

    assert library.stored(Shelf.name) == {1: "new", 2: "shelf 2"}


@pytest.mark.parametrize("prefix", ["-- move\n", "WITH unused AS (SELECT 1) "])
def test_sql_text_can_move_the_children_of_a_removed_aggregate(library, prefix):
    move = "UPDATE books SET shelf_id = 2"
    with library.command() as work:
        work.remove(work.get(Shelf, 1))
        work.session.execute(sa.text(prefix + move))

    assert library.stored(Book.shelf_id) == dict.fromkeys([11, 12, 21], 2)
