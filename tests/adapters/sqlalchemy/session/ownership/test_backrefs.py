"""Children that a backref or a foreign key has listed."""

import pytest

from pragmatic_ddd.errors import UnitOfWorkError
from tests.adapters.sqlalchemy.session.ownership.library import (
    SHELVED,
    Author,
    Book,
    Shelf,
    ids,
)
from tests.adapters.sqlalchemy.session.ownership.shop import Line, Order

pytestmark = pytest.mark.filterwarnings("ignore:Object of type <Book> not in session")


@pytest.mark.parametrize(
    ("index", "expected"), [(None, [11, 12, 13]), (0, [13, 11, 12]), (-1, [11, 13, 12])]
)
def test_a_child_that_is_created_with_its_parent_is_listed_once(library, caplog, index, expected):
    with library.command() as work:
        shelf = work.get(Shelf, 1)
        if index is None:
            shelf.books.append(Book(id=13, shelf=shelf))
        else:
            shelf.books.insert(index, Book(id=13, shelf=shelf))
        assert [book.id for book in shelf.books] == expected

    assert library.stored(Book.shelf_id) == SHELVED | {13: 1}
    assert caplog.messages == []


def test_such_a_child_can_be_assigned_to_an_index(library):
    with library.command() as work:
        shelf = work.get(Shelf, 1)
        books = shelf.books
        books[0] = Book(id=13, shelf=shelf)

    assert [book.id for book in books] == [13, 12]
    assert library.stored(Book.shelf_id) == {12: 1, 13: 1, 21: 2}


def test_such_a_child_can_be_swapped_with_another(library):
    with library.command() as work:
        shelf = work.get(Shelf, 1)
        books = shelf.books
        Book(id=13, shelf=shelf)
        books[0], books[-1] = books[-1], books[0]

    assert [book.id for book in books] == [13, 12, 11]
    assert library.stored(Book.shelf_id) == SHELVED | {13: 1}


def test_appending_it_twice_is_rejected(library):
    with library.app.unit_of_work() as work:
        shelf = work.get(Shelf, 1)
        shelf.books.extend([Book(id=13, shelf=shelf)] * 2)
        with pytest.raises(UnitOfWorkError, match="the same Book 2 times"):
            work.commit()


def test_a_plain_session_lists_such_a_child_once_too(library):
    with library.app.session() as session:
        shelf = session.get(Shelf, 2)
        shelf.books.append(Book(id=22, shelf=shelf))

        assert [book.id for book in shelf.books] == [21, 22]


@pytest.mark.parametrize("loads_list", [False, True])
def test_a_query_leaves_out_a_child_that_the_commit_then_stores(library, loads_list):
    with library.command() as work:
        shelf = work.get(Shelf, 2)
        Book(id=22, shelf=shelf)
        assert ids(work, Book) == [11, 12, 21]
        if loads_list:
            assert [book.id for book in shelf.books] == [21, 22]

    assert library.stored(Book.shelf_id) == SHELVED | {22: 2}
    assert library.stored(Shelf.version) == {1: 1, 2: 2}


def test_it_is_not_stored_if_its_parent_is_removed(library):
    with library.command() as work:
        shelf = work.get(Shelf, 2)
        Book(id=22, shelf=shelf)
        assert ids(work, Book) == [11, 12, 21]
        work.remove(shelf)

    assert library.stored(Book.shelf_id) == {11: 1, 12: 1}


@pytest.mark.parametrize("is_expunged", [False, True])
def test_the_commit_raises_until_a_child_that_is_not_stored_is_unlisted(library, is_expunged):
    with library.app.session() as session:
        author = session.get(Author, 1)
        assert author.books == []
        book = Book(id=13, author=author)
        if is_expunged:
            book.shelf_id = 1
            session.add(book)
            session.expunge(book)
        for _ in range(2):
            with pytest.raises(UnitOfWorkError, match=r"Author\.books lists a new Book that would"):
                session.commit()

        author.books.remove(book)
        session.commit()

    assert library.stored(Book.shelf_id) == SHELVED


def test_a_command_with_a_listed_child_that_has_no_owner_stores_nothing(library):
    with library.app.unit_of_work() as work:
        work.get(Shelf, 1).name = "new"
        author = work.get(Author, 1)
        assert author.books == []
        Book(id=13, author=author)
        with pytest.raises(UnitOfWorkError, match="append it to the list of its owner"):
            work.commit()

    assert library.stored(Shelf.name)[1] == "shelf 1"


def build_a_shelf(_work, author):
    Shelf(id=3, books=[Book(id=13, author=author)])


def append_and_remove(work, author):
    books = work.get(Shelf, 1).books
    books.append(Book(id=13, author=author))
    books.pop()


def fail_in_the_constructor(work, author):
    with pytest.raises(TypeError):
        Book(id=13, author=author, shelf=work.get(Shelf, 1), unknown=1)


@pytest.mark.parametrize("drop", [build_a_shelf, append_and_remove, fail_in_the_constructor])
def test_a_dropped_child_may_stay_in_a_list_that_does_not_own_it(library, drop):
    with library.command() as work:
        author = work.get(Author, 1)
        assert author.books == []
        drop(work, author)

    assert library.stored(Book.shelf_id) == SHELVED


@pytest.mark.parametrize("is_detached", [False, True])
def test_a_backref_moves_a_child_that_is_only_appended(library, is_detached):
    with library.app.session() as session:
        source = session.get(Shelf, 1)
        target = session.get(Shelf, 2)
        books = [*source.books, *target.books]
        if is_detached:  # SQLAlchemy then cannot find the former list
            session.expunge_all()
        target.books.append(books[0])
        session.add_all([source, target])
        session.commit()

    assert library.stored(Book.shelf_id) == SHELVED | {11: 2}


def test_a_stale_list_does_not_store_a_child_that_was_rolled_back(library):
    book = Book(id=22, shelf_id=2)

    with library.command() as work:
        with work.session.begin_nested() as savepoint:
            work.session.add(book)
            shelf = work.get(Shelf, 2)
            assert len(shelf.books) == 2
            savepoint.rollback()
        shelf.books.append(Book(id=23))

    assert library.stored(Book.shelf_id) == SHELVED | {23: 2}


def test_a_flushed_child_that_is_appended_and_then_removed_is_deleted(library):
    with library.command() as work:
        shelf = work.get(Shelf, 2)
        book = Book(id=22, shelf=shelf)
        work.session.flush()
        shelf.books.append(book)
        shelf.books.clear()

    assert library.stored(Book.shelf_id) == {11: 1, 12: 1}


def test_an_expunged_child_is_stored_if_it_gets_another_parent(library):
    with library.command() as work:
        book = Book(id=13)
        work.get(Shelf, 1).books.append(book)
        work.session.expunge(book)
        book.shelf = work.get(Shelf, 2)

    assert library.stored(Book.shelf_id) == SHELVED | {13: 2}


@pytest.mark.parametrize("flushes", [False, True])
def test_a_child_that_is_added_by_its_key_can_be_appended_too(shop, flushes):
    with shop.app.unit_of_work() as work:
        order = work.get(Order, "b")
        jug = Line(id="jug", sku="jug", order_id="b")
        work.session.add(jug)
        if flushes:
            work.session.flush()
        order.lines.append(jug)
        work.commit()

    assert [line.id for line in order.lines] == ["jug", "tea"]
    assert shop.owners() == {"cup": "a", "pot": "a", "tea": "b", "jug": "b"}


def test_a_child_that_is_added_by_its_key_cannot_be_appended_twice(library):
    with library.app.unit_of_work() as work:
        shelf = work.get(Shelf, 1)
        book = Book(id=13, shelf_id=1)
        work.session.add(book)
        shelf.books.extend([book, book])

        with pytest.raises(UnitOfWorkError, match="lists the same Book 2 times"):
            work.commit()


@pytest.mark.parametrize("flushes", [False, True])
def test_a_child_that_is_added_after_another_list_was_loaded_is_listed_once(library, flushes):
    with library.command() as work:
        first = work.get(Shelf, 1)
        second = work.get(Shelf, 2)
        book = Book(id=13, shelf=first)
        assert len(second.books) == 1
        work.session.add(book)
        if flushes:
            work.session.flush()

        assert [listed.id for listed in first.books] == [11, 12, 13]
