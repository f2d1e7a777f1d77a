"""Loading another parent leaves a removed child in place, but no query finds it."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tests.adapters.sqlalchemy.session.ownership.library import (
    SHELVED,
    Book,
    Bookmark,
    Room,
    Shelf,
    ids,
    on_every_database,
)
from tests.adapters.sqlalchemy.session.ownership.shop import Option, Order
from tests.support.calls import count_calls


@on_every_database
def test_a_move_to_a_parent_that_is_loaded_later_deletes_nothing(library, deleted_books, caplog):
    with library.command() as work:
        book = work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2).books.append(book)

    assert library.stored(Book.shelf_id) == SHELVED | {12: 2}
    assert (deleted_books, caplog.messages) == ([], [])


def test_any_number_of_children_can_wait_for_their_new_parent(library, deleted_books):
    shelf_ids = range(100, 220)
    library.insert(Shelf, shelf_ids, version=1, room_id=1)
    library.sql("INSERT INTO books (id, shelf_id) SELECT id, id FROM shelves WHERE id >= 100")

    with library.command() as work:
        books = [work.get(Shelf, shelf_id).books.pop() for shelf_id in shelf_ids]
        work.get(Shelf, 2).books.extend(books)

    assert library.stored(Book.shelf_id) == SHELVED | dict.fromkeys(shelf_ids, 2)
    assert deleted_books == []


def is_in_query(work):
    return 12 in ids(work, Book)


def is_found_by_id(work):
    return work.session.get(Book, 12) is not None


def is_in_expired_list(work):
    shelf = work.get(Shelf, 1)
    work.session.expire(shelf, ["books"])
    return len(shelf.books) == 2


def is_in_new_instance(work):
    work.session.expunge_all()
    return len(work.get(Shelf, 1).books) == 2


@pytest.mark.parametrize(
    "is_found", [is_in_query, is_found_by_id, is_in_expired_list, is_in_new_instance]
)
def test_no_later_read_finds_the_child(library, deleted_books, is_found):
    with library.command() as work:
        work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2)
        assert deleted_books == []
        assert not is_found(work)

    assert deleted_books == [12]
    assert library.stored(Book.shelf_id) == {11: 1, 21: 2}


@pytest.mark.parametrize("new_id", [12, 22])
def test_the_child_can_be_made_transient_as_sqlalchemy_advises(library, new_id):
    with library.command() as work:
        book = work.get(Shelf, 1).books.pop()
        books = work.get(Shelf, 2).books
        orm.make_transient(book)
        book.id = new_id
        books.append(book)

    assert library.stored(Book.shelf_id) == {11: 1, 21: 2, new_id: 2}


def test_its_deletion_precedes_an_insert_under_an_undeclared_unique_key(library):
    library.sql("UPDATE books SET title = id", "CREATE UNIQUE INDEX titles ON books (title)")

    with library.command() as work:
        work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2).books.append(Book(id=22, title="12"))

    assert library.stored(Book.title) == {11: "11", 21: "21", 22: "12"}


def test_its_deletion_precedes_a_bulk_insert(library):
    with library.command() as work:
        work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2)
        work.session.bulk_insert_mappings(Book, [{"id": 12, "shelf_id": 2}])

    assert library.stored(Book.shelf_id) == SHELVED | {12: 2}


def test_the_child_is_deleted_if_its_new_parent_is(shop):
    with shop.app.unit_of_work() as work:
        lines = work.get(Order, "a").lines
        cup, pot = lines
        option = cup.options.pop()
        pot.options.append(option)  # loading this list postpones the deletion
        lines.remove(pot)
        work.commit()

    assert shop.select(Option.name) == []


def test_a_bulk_insert_flushes_no_other_change(library):
    with library.command() as work:
        work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2).room_id = 3
        work.session.bulk_insert_mappings(Room, [{"id": 3, "version": 1}])

    assert library.stored(Shelf.room_id) == {1: 1, 2: 3}


def test_its_deletion_precedes_an_assigned_subquery(library):
    with library.command() as work:
        shelf = work.get(Shelf, 1)
        shelf.books.pop()
        work.get(Shelf, 2)
        shelf.name = sa.select(sa.func.count(Book.id)).scalar_subquery()

    assert library.stored(Shelf.name)[1] == "2"


def delete_bookmark(session):
    session.delete(session.get(Bookmark, 1))


def move_bookmark(session):
    session.get(Bookmark, 1).book_id = 11


def delete_bookmarks_in_bulk(session):
    session.execute(sa.delete(Bookmark))


@pytest.mark.parametrize("release", [delete_bookmark, move_bookmark, delete_bookmarks_in_bulk])
def test_a_query_finds_a_required_child_only_while_a_row_refers_to_it(library, release):
    library.insert(Bookmark, [1], book_id=12)

    with library.command() as work:
        work.get(Shelf, 1).books.pop()
        assert ids(work, Book) == [11, 12, 21]
        release(work.session)
        assert ids(work, Book) == [11, 21]


def test_releasing_required_children_one_by_one_takes_linear_time(library):
    def release_all():
        with library.command() as work:
            books = list(work.get(Shelf, 2).books)
            work.get(Shelf, 2).books.clear()
            for book in books:
                query = sa.select(Bookmark).filter_by(book_id=book.id)
                for bookmark in work.session.scalars(query).all():
                    work.session.delete(bookmark)

    def calls_for(count):
        library.insert(Book, range(100, 100 + count), shelf_id=2)
        library.sql("INSERT INTO bookmarks (id, book_id) SELECT id, id FROM books WHERE id >= 100")
        return count_calls(release_all)

    calls_for(1)  # fills the caches

    assert calls_for(60) < 4 * calls_for(20)
