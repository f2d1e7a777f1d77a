"""The copy of deleted rows never fails a deletion, and a restoration never loses rows."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy import Repository
from pragmatic_ddd_sqlalchemy.session.ownership.rows import catalog
from tests.adapters.sqlalchemy.session.ownership.library import (
    SHELVED,
    Book,
    File,
    Loan,
    Shelf,
    ids,
    on_every_database,
    on_postgresql,
)
from tests.support.databases import user_with


def remove_book(work):
    book = work.get(Shelf, 1).books.pop()
    assert ids(work, Book) == [11, 21]
    return book


def move_across_query(library):
    with library.command() as work:
        book = remove_book(work)
        work.get(Shelf, 2).books.append(book)


def check_only_deletion_succeeds(library, reason):
    with pytest.raises(UnitOfWorkError, match=reason):
        move_across_query(library)
    assert library.stored(Book.shelf_id) == SHELVED

    with library.command() as work:
        remove_book(work)
    assert library.stored(Book.shelf_id) == {11: 1, 21: 2}


def test_a_child_cannot_return_after_its_delete_listeners_have_run(library, deleted_books):
    with pytest.raises(UnitOfWorkError, match=r"removed Book.*delete listeners.*run no query"):
        move_across_query(library)

    assert (library.stored(Book.shelf_id), deleted_books) == (SHELVED, [12])


def test_a_child_with_delete_listeners_moves_if_the_query_comes_first(library, deleted_books):
    with library.command() as work:
        assert ids(work, Book) == [11, 12, 21]
        book = work.get(Shelf, 1).books.pop()
        work.get(Shelf, 2).books.append(book)

    assert (library.stored(Book.shelf_id), deleted_books) == (SHELVED | {12: 2}, [])


def test_a_root_without_listeners_is_restored(library, caplog):
    with library.command() as work:
        shelf = work.get(Shelf, 1)
        Repository(Shelf, work.session).remove(shelf)
        work.add(shelf)

    assert (library.stored(Book.shelf_id), caplog.messages) == (SHELVED, [])


def test_the_child_of_a_deleted_root_is_restored_with_its_rows(library):
    library.insert(Loan, [1], book_id=12)

    with library.command() as work:
        shelf = work.get(Shelf, 1)
        work.remove(shelf)
        work.session.flush()
        work.get(Shelf, 2).books.append(shelf.books[1])

    assert library.stored(Loan.book_id) == {1: 12}


def test_a_replacement_is_restored_with_the_rows_that_it_took_over(library):
    library.insert(Loan, [1], book_id=12)

    with library.command() as work:
        work.get(Shelf, 1).books[1] = Book(id=12)
        work.session.flush()
        book = remove_book(work)
        work.get(Shelf, 2).books.append(book)

    assert library.stored(Loan.book_id) == {1: 12}


def test_rows_up_to_the_limit_are_restored(library):
    library.insert(Loan, range(5000), book_id=12)
    library.insert(File, range(50), book_id=12, content=b"small")

    move_across_query(library)

    assert len(library.stored(Loan.book_id)) == 5000
    assert library.stored(File.content) == dict.fromkeys(range(50), b"small")


def test_too_many_rows_prevent_a_restoration(library):
    library.insert(Loan, range(5001), book_id=12)

    check_only_deletion_succeeds(library, "more than 5000 rows of loans")


@on_every_database
def test_too_many_bytes_prevent_a_restoration(library):
    for file_id in range(8):
        library.insert(File, [file_id], book_id=12, content=b"x" * 2**22)

    check_only_deletion_succeeds(library, "exceed 32 MiB with those of files")


def test_a_retired_enum_value_prevents_a_restoration(library):
    library.sql("INSERT INTO loans (id, book_id, state) VALUES (1, 12, 'lost')")

    check_only_deletion_succeeds(library, "'lost' is not among")


@on_every_database
def test_a_table_that_cannot_be_read_prevents_a_restoration(library):
    library.sql("ALTER TABLE loans DROP COLUMN term")

    check_only_deletion_succeeds(library, "rejected SELECT ... FOR UPDATE on loans")


@on_postgresql
def test_a_cascade_to_another_schema_prevents_a_restoration(library):
    library.sql(
        "CREATE SCHEMA archive",
        "CREATE TABLE archive.loans (book_id int REFERENCES books ON DELETE CASCADE)",
    )

    check_only_deletion_succeeds(library, "the foreign key from loans")


@on_postgresql
@pytest.mark.parametrize(
    ("restriction", "reason"),
    [
        ("ALTER TABLE loans ENABLE ROW LEVEL SECURITY", "row-level security"),
        ("REVOKE UPDATE ON loans FROM {user}", "FOR UPDATE on loans"),
    ],
)
def test_a_restricted_user_cannot_restore(library, restriction, reason):
    with user_with(library.engine, "ALL ON ALL TABLES IN SCHEMA public") as url:
        user = sa.make_url(url).username
        library.sql(restriction.format(user=user))

        def use_role(connection):
            connection.connection.cursor().execute(f"SET LOCAL ROLE {user}")

        sa.event.listen(library.engine, "begin", use_role)
        try:
            check_only_deletion_succeeds(library, reason)
        finally:
            sa.event.remove(library.engine, "begin", use_role)


@on_postgresql
def test_an_interval_is_restored_exactly(library):
    library.sql("INSERT INTO loans (id, book_id, term) VALUES (1, 12, '1 month')")

    move_across_query(library)

    with library.engine.connect() as connection:
        assert connection.scalar(sa.select(sa.cast(Loan.term, sa.Text))) == "1 mon"


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_table_that_a_migration_has_just_added_loses_no_rows(library, monkeypatch, has_expired):
    monkeypatch.setattr(catalog, "_CACHE_SECONDS", 0 if has_expired else 3600)
    Loan.__table__.drop(library.engine)
    with library.app.unit_of_work() as work:
        remove_book(work)
        work.rollback()
    Loan.__table__.create(library.engine)
    library.insert(Loan, [1], book_id=12)

    with contextlib.nullcontext() if has_expired else pytest.raises(UnitOfWorkError):
        move_across_query(library)

    assert library.stored(Loan.book_id) == {1: 12}
