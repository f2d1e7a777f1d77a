"""A subscriber that loses a version conflict is correct, unless it keeps losing."""

import datetime as dt
import logging

import pytest
import sqlalchemy as sa

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd_app import Retry
from tests.adapters.app.execution.bank import Account, Deposited, deposit, sync_only


def lose_conflict(work):
    account = work.get(Account, 2)
    work.session.execute(sa.text("UPDATE accounts SET version = version + 1"))
    account.balance += 1


@sync_only
@pytest.mark.parametrize("flushes", [False, True])
def test_only_a_lasting_conflict_warns(bank, outbox_tester, caplog, flushes):
    @bank.app.subscriber("match", retry=Retry(attempts=10))
    def match(event: Deposited, work: IUnitOfWork):
        lose_conflict(work)
        if flushes:  # this raises SQLAlchemy's own error
            work.session.flush()

    caplog.set_level(logging.INFO, "pragmatic_ddd")
    tester = outbox_tester(bank.app)
    bank.execute(deposit)
    tester.advance(dt.timedelta(hours=1), raise_errors=False)

    failures = [record for record in caplog.records if "'match' failed" in record.message]
    assert [(record.levelname, bool(record.exc_info)) for record in failures] == [
        *[("INFO", False)] * 7,
        ("WARNING", True),
        ("WARNING", False),
        ("ERROR", True),
    ]


@sync_only
def test_a_batch_is_split_without_a_warning(bank, outbox_tester, caplog):
    sizes = []

    @bank.app.subscriber("match", batch_size=2)
    def match(events: list[Deposited], work: IUnitOfWork):
        sizes.append(len(events))
        if len(events) == 2:
            lose_conflict(work)

    tester = outbox_tester(bank.app)
    bank.execute(deposit, 1)
    bank.execute(deposit, 2)
    tester.deliver(raise_errors=False)

    assert sizes == [2, 1, 1]
    assert not caplog.text
