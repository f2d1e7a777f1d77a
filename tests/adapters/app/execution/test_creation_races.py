"""A duplicate key is retried only if a rival has created the id that the command did not find."""

import contextlib

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import AggregateNotFoundError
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
def test_the_race_of_a_joined_command_retries_its_caller(bank):
    inner = racing_deposit(bank, [])

    bank.execute(lambda account_id, _: bank.execute(inner, account_id), NEW_ID)

    assert bank.stored() == ([0, 0, 11], 1)


@sync_only
def test_the_last_attempt_raises_the_duplicate_key(bank):
    with pytest.raises(RefusedByDatabaseError):
        bank.execute(racing_deposit(bank, []), NEW_ID, attempts=1)


def add_without_looking(bank, work):
    open_as_rival(bank)
    work.add(Account(id=NEW_ID, balance=0))


def miss_another_id(bank, work):
    work.session.get(Account, NEW_ID)
    open_as_rival(bank)
    work.add(Account(id=1, balance=0))


def repeat_another_key(_bank, work):
    work.session.get(Account, NEW_ID)
    work.session.execute(sa.insert(Entry).values(id=1, account_id=1))
    work.add(Account(id=NEW_ID, balance=0, entries=[Entry(id=1)]))


def repeat_own_id(_bank, work):
    work.session.get(Account, NEW_ID)
    work.session.execute(sa.insert(Account).values(id=NEW_ID, version=1))
    work.add(Account(id=NEW_ID, balance=0))


def miss_a_hidden_row(_bank, work):
    def hide(state):
        state.statement = state.statement.options(orm.with_loader_criteria(Account, sa.false()))

    sa.event.listen(work.session, "do_orm_execute", hide)
    assert work.session.get(Account, 1) is None
    work.add(Account(id=1, balance=0))


@sync_only
@pytest.mark.parametrize(
    "mistake",
    [add_without_looking, miss_another_id, repeat_another_key, repeat_own_id, miss_a_hidden_row],
)
def test_another_duplicate_key_is_not_retried(bank, mistake):
    calls = []

    def import_account(account_id, work):
        calls.append(account_id)
        mistake(bank, work)

    with pytest.raises(RefusedByDatabaseError, match=r"(?i)duplicate"):
        bank.execute(import_account)

    assert len(calls) == 1
