"""``expect_version``, and an assigned version, in commands."""

import pickle

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConcurrencyError, VersionMismatchError
from tests.adapters.app.execution.bank import Account, deposit, on_servers, sync_only


def deposit_at(version, work):
    work.get(Account, 1).expect_version(version)
    return deposit(1, work)


def assign_version(version, work):
    deposit(1, work).version = version


@pytest.mark.parametrize(
    ("function", "version"), [(deposit_at, 1), (deposit_at, 3), (assign_version, 1)]
)
def test_another_version_is_a_conflict_that_is_not_retried(bank, function, version):
    calls = []

    def counted(version, work):
        calls.append(version)
        function(version, work)

    assert bank.execute(deposit_at, 1).version == 2
    with pytest.raises(ConcurrencyError) as caught:
        bank.execute(counted, version)

    error = pickle.loads(pickle.dumps(caught.value))
    assert (type(error), error.expected, error.actual) == (VersionMismatchError, version, 2)
    assert not error.retryable
    assert calls == [version]
    assert bank.stored() == ([1, 0], 1)


@sync_only
@on_servers
def test_a_change_after_the_check_is_a_mismatch_in_the_retry(bank):
    def overtaken(version, work):
        deposit_at(version, work)
        with bank.observer.begin() as rival:
            rival.execute(sa.update(Account).filter_by(id=1).values(version=2))

    with pytest.raises(VersionMismatchError):
        bank.execute(overtaken, 1)

    assert bank.stored() == ([0, 0], 0)


@sync_only
def test_the_commands_own_flushes_do_not_count(bank):
    def edit(version, work):
        for _ in range(2):
            with work.session.begin_nested():
                work.get(Account, 1).balance += 2
                work.session.flush()
                work.get(Account, 1).balance -= 1
        work.session.expunge_all()
        work.get(Account, 1).expect_version(version)
        work.add(new := Account(id=3))
        work.session.flush()
        new.expect_version(0)

    with pytest.raises(VersionMismatchError, match="has version 1, but version 5"):
        bank.execute(edit, 5)
    bank.execute(edit, 1)

    assert bank.stored() == ([2, 0, 0], 0)


def test_a_joined_command_expects_the_version_that_it_finds(bank):
    def outer(version, work):
        account = bank.execute(deposit_at, version)
        with pytest.raises(VersionMismatchError):
            bank.execute(deposit_at, version)
        bank.execute(deposit_at, account.version)
        work.get(Account, 1).expect_version(version)

    bank.execute(outer, 1)

    assert bank.stored() == ([2, 0], 2)
