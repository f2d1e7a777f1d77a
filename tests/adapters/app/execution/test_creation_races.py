"""A duplicate key is retried only if a rival has created the id that the command did not find."""

import contextlib
import contextvars
import dataclasses
import io

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from starlette.datastructures import UploadFile

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import AggregateNotFoundError
from pragmatic_ddd_app import AggregateRoot, Versioned
from pragmatic_ddd_sqlalchemy import Repository
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError
from tests.adapters.app.execution.bank import Account, Entry, on_servers, sync_only

pytestmark = on_servers

NEW_ID = 3


def get_from_unit_of_work(work):
    with contextlib.suppress(AggregateNotFoundError):
        return work.get(Account, NEW_ID)


def open_as_rival(bank):
    with bank.observer.begin() as connection:
        connection.execute(sa.insert(Account).values(id=NEW_ID, balance=10, version=1))


def racing_deposit(bank, calls, look_up=get_from_unit_of_work, *, flushes=False):
    def deposit_or_open(account_id, work):
        calls.append(account_id)
        account = look_up(work)
        if len(calls) == 1:
            open_as_rival(bank)
        if account is None:
            account = Account(id=account_id, balance=0)
            work.add(account)
        account.deposit()
        if flushes:
            work.session.flush()

    return deposit_or_open


@pytest.mark.parametrize("flushes", [False, True])
def test_the_loser_changes_the_aggregate_that_the_winner_has_created(bank, caplog, flushes):
    calls = []

    bank.execute(racing_deposit(bank, calls, flushes=flushes), NEW_ID)

    assert (len(calls), bank.stored()) == (2, ([0, 0, 11], 1))
    assert not caplog.text


@sync_only
@pytest.mark.parametrize(
    "look_up",
    [
        lambda work: Repository(Account, work.session).find_by_id(NEW_ID),
        lambda work: work.session.get(Account, (NEW_ID,)),
        lambda work: work.session.get(entity=Account, ident={"id": NEW_ID}),
    ],
    ids=["repository", "tuple", "keywords"],
)
def test_each_look_up_by_id_counts(bank, look_up):
    bank.execute(racing_deposit(bank, [], look_up), NEW_ID)

    assert bank.stored() == ([0, 0, 11], 1)


@sync_only
def test_a_race_after_other_queries_and_changes_is_retried(bank):
    def look_up(work):
        work.session.execute(sa.text("SELECT 1"))
        work.get(Account, 1).deposit()
        work.session.flush()
        return work.session.get(Account, NEW_ID)

    bank.execute(racing_deposit(bank, [], look_up), NEW_ID)

    assert bank.stored() == ([1, 0, 11], 2)


@sync_only
def test_the_race_of_a_joined_command_retries_its_caller(bank):
    inner = racing_deposit(bank, [])

    bank.execute(lambda account_id, _: bank.execute(inner, account_id), NEW_ID)

    assert bank.stored() == ([0, 0, 11], 1)


@sync_only
def test_the_last_attempt_raises_the_duplicate_key(bank):
    with pytest.raises(RefusedByDatabaseError):
        bank.execute(racing_deposit(bank, []), NEW_ID, attempts=1)


@sync_only
@pytest.mark.parametrize(
    "make_source",
    [lambda: iter([NEW_ID]), lambda: io.StringIO(f"{NEW_ID}\n")],
    ids=["iterator", "file"],
)
def test_a_command_that_may_have_consumed_its_argument_is_not_retried(bank, make_source):
    deposit_or_open = racing_deposit(bank, [])

    def deposit_to_all(command, work):
        for account_id in command["ids"]:
            deposit_or_open(int(account_id), work)

    with pytest.raises(RefusedByDatabaseError):
        bank.execute(deposit_to_all, {"ids": make_source()})


@sync_only
def test_a_command_that_has_changed_its_argument_is_not_retried(bank):
    deposit_or_open = racing_deposit(bank, [])

    def deposit_to_all(fields, work):
        for account_id in fields.pop("ids", []):
            deposit_or_open(account_id, work)

    with pytest.raises(RefusedByDatabaseError, match="its input has a used or changed dict"):
        bank.execute(deposit_to_all, {"ids": [NEW_ID]})


@sync_only
def test_a_command_that_may_have_read_an_upload_in_its_closure_is_not_retried(bank):
    deposit_or_open = racing_deposit(bank, [])
    upload = UploadFile(io.BytesIO(b"%d" % NEW_ID))

    def deposit_to_uploaded_id(work: IUnitOfWork):
        for account_id in upload.file:
            deposit_or_open(int(account_id), work)

    with pytest.raises(RefusedByDatabaseError):
        bank.app.execute(deposit_to_uploaded_id)


def add_without_looking(bank, work):
    open_as_rival(bank)
    work.add(Account(id=NEW_ID, balance=0))


def miss_another_id(bank, work):
    work.session.get(Account, NEW_ID)
    open_as_rival(bank)
    work.add(Account(id=1, balance=0))


def repeat_another_key(_bank, work):
    work.session.get(Account, NEW_ID)
    work.session.execute(sa.insert(Entry.__table__).values(id=1, account_id=1))
    work.add(Account(id=NEW_ID, balance=0, entries=[Entry(id=1)]))


def repeat_own_id(_bank, work):
    work.session.get(Account, NEW_ID)
    work.session.execute(sa.insert(Account.__table__).values(id=NEW_ID, version=1))
    work.add(Account(id=NEW_ID, balance=0))


def miss_a_hidden_row(_bank, work):
    def hide(state):
        state.statement = state.statement.options(orm.with_loader_criteria(Account, sa.false()))

    sa.event.listen(work.session, "do_orm_execute", hide)
    assert work.session.get(Account, 1) is None
    work.add(Account(id=1, balance=0))


def miss_a_row_of_another_tenant(_bank, work):
    is_hidden = contextvars.ContextVar("is_hidden", default=False)

    def hide(state):
        if is_hidden.get():
            state.statement = state.statement.options(orm.with_loader_criteria(Account, sa.false()))

    sa.event.listen(work.session, "do_orm_execute", hide)
    token = is_hidden.set(True)
    assert work.session.get(Account, 1) is None
    is_hidden.reset(token)
    work.add(Account(id=1, balance=0))


def recreate_with_another_duplicate(work):
    assert work.session.get(Account, 1) is None
    work.session.execute(sa.insert(Entry.__table__).values(id=1, account_id=2))
    work.add(Account(id=1, balance=0, entries=[Entry(id=1)]))


def reload_after_a_delete(_bank, work):
    work.session.delete(work.get(Account, 1))
    work.session.flush()
    recreate_with_another_duplicate(work)


def reload_after_a_bulk_delete(_bank, work):
    work.session.query(Account).filter_by(id=1).delete()
    recreate_with_another_duplicate(work)


def reload_after_a_returning_delete(bank, work):
    if not bank.observer.dialect.delete_returning:
        pytest.skip("MySQL has no DELETE ... RETURNING")
    work.session.scalars(sa.delete(Account).filter_by(id=1).returning(Account.id)).all()
    recreate_with_another_duplicate(work)


def reload_after_sql(_bank, work):
    work.session.execute(sa.text("DELETE FROM accounts WHERE id = 1"))
    recreate_with_another_duplicate(work)


def miss_no_id(_bank, work):
    with pytest.warns(sa.exc.SAWarning, match="NULL primary key"):
        work.session.get(Account, None)
    work.add(Account(id=1, balance=0))


def fail_the_second_look_up(bank, work):
    work.session.get(Account, NEW_ID)
    sa.event.listen(work.session, "do_orm_execute", lambda _: 1 / 0)
    add_without_looking(bank, work)


@sync_only
@pytest.mark.parametrize(
    "mistake",
    [
        add_without_looking,
        miss_another_id,
        repeat_another_key,
        repeat_own_id,
        miss_a_hidden_row,
        miss_a_row_of_another_tenant,
        reload_after_a_delete,
        reload_after_a_bulk_delete,
        reload_after_a_returning_delete,
        reload_after_sql,
        miss_no_id,
        fail_the_second_look_up,
    ],
)
def test_another_duplicate_key_is_not_retried(bank, mistake):
    calls = []

    def import_account(account_id, work):
        calls.append(account_id)
        mistake(bank, work)

    with pytest.raises(RefusedByDatabaseError, match=r"(?i)duplicate"):
        bank.execute(import_account)

    assert len(calls) == 1


@sync_only
def test_an_id_is_retried_only_once(bank):
    calls = []

    def reload(account_id, work):
        calls.append(account_id)
        work.session.connection().execute(sa.delete(Account).filter_by(id=1))  # not observed
        recreate_with_another_duplicate(work)

    with pytest.raises(RefusedByDatabaseError, match=r"(?i)duplicate"):
        bank.execute(reload)

    assert len(calls) == 2


@dataclasses.dataclass
class Place:
    row: int
    number: int

    def __composite_values__(self):
        return self.row, self.number


class Theatre(orm.DeclarativeBase):
    pass


class Seat(Theatre, Versioned, AggregateRoot, name="races.seat"):
    __tablename__ = "seats"
    seat_row: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    number: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    id = orm.composite(Place, seat_row, number)


@sync_only
def test_the_race_for_an_unhashable_composite_id_is_retried(bank):
    Theatre.metadata.create_all(bank.observer)
    found = []

    def reserve(_, work):
        found.append(work.session.get(Seat, Place(1, 2)) is not None)
        if not found[-1]:
            with bank.observer.begin() as connection:
                connection.execute(sa.insert(Seat).values(seat_row=1, number=2, version=1))
            work.add(Seat(id=Place(1, 2)))

    bank.execute(reserve)

    assert found == [False, True]
