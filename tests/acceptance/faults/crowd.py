"""Writers that compete for the same accounts, and relays that start simultaneously."""

import random
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd.errors import ConcurrencyError, OutboxStoreError
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork, SqlAlchemyUnitsOfWork
from tests.acceptance.faults.equipment import Equipment
from tests.acceptance.faults.shop import Account
from tests.acceptance.faults.stage import Stage
from tests.support.waiting import wait_for

_EVENTS_OF_A_CHANGE = (1, 1, 1, 2, 3)
_PATIENCE_SECONDS = 60.0


@attrs.define(eq=False)
class Rival:
    """Commits changes concurrently with others, and records any unexpected error.

    A version conflict is expected and retried. A deadlock, timeout or other database error reaches
    the caller of ``commit`` as an ``OutboxStoreError``, and counts as an error.

    Attributes:
        equipment: The components of its process.
        units_of_work: Creates its units of work.
        locks: Whether it locks the account that it changes after reading another one. At REPEATABLE
            READ, its snapshot is then older than its lock.
        lost_races: The number of version conflicts.
    """

    equipment: Equipment
    units_of_work: SqlAlchemyUnitsOfWork
    locks: bool = False
    lost_races: int = attrs.field(default=0, init=False)

    def change(self, account_id: str, events: int) -> None:
        while True:
            try:
                with self.units_of_work() as work:
                    self._account(work, account_id).move(*([""] * events))
                    work.commit()
            except ConcurrencyError:
                self.lost_races += 1
                time.sleep(random.uniform(0.0, 0.005))
            except OutboxStoreError as error:
                self.equipment.stage.diary.error(f"commit: {error}")
                if not error.retryable:
                    raise
            else:
                return

    def _account(self, work: SqlAlchemyUnitOfWork, account_id: str) -> Account:
        if self.locks:
            work.session.scalars(sa.select(Account).limit(1)).one()
        account = work.session.get(Account, account_id, with_for_update=self.locks)
        if account is None:
            account = Account(id=account_id)
            work.add(account)
        return account


@attrs.frozen(kw_only=True)
class CrowdWriter:
    """Commits its share of the events, half on hot accounts and half on unique ones.

    Attributes:
        stage: Where.
        number: Which of the writers it is, from 0.
        events: Its share.
        hot: Accounts that all writers change.
        eager: Whether it pushes what it has committed.
        locks: Whether it locks the accounts that it changes.
        isolation_level: Of its transactions; ``None`` for the database's default.
    """

    stage: Stage
    number: int
    events: int
    hot: Sequence[str]
    eager: bool
    locks: bool
    isolation_level: str | None = None

    def __call__(self) -> None:
        chance = random.Random(self.number)
        options: dict[str, Any] = {}
        if self.isolation_level is not None:
            options["isolation_level"] = self.isolation_level
        equipment = Equipment.of(self.stage, **options)
        eager = equipment.eager() if self.eager else None
        rival = Rival(equipment, equipment.units_of_work(eager), locks=self.locks)
        left, changes = self.events, 0
        while left:
            events = min(left, chance.choice(_EVENTS_OF_A_CHANGE))
            unique = f"unique-{self.number}-{changes}"
            rival.change(chance.choice(self.hot) if chance.random() < 0.5 else unique, events)
            left -= events
            changes += 1
        if eager is not None:
            eager.shutdown()
        self.stage.diary.counted(lost_races=rival.lost_races)


@attrs.frozen(kw_only=True)
class HeldRelay:
    """Connects, waits until a gate file is there, and relays until it gets a SIGTERM.

    Attributes:
        stage: Where.
        gate: The file.
    """

    stage: Stage
    gate: Path

    def __call__(self) -> None:
        equipment = Equipment.of(self.stage)
        relay = equipment.relay()
        signal.signal(signal.SIGTERM, lambda *_: relay.stop())
        equipment.store.backlog()
        self.stage.diary.ready()
        wait_for(self.gate.exists, _PATIENCE_SECONDS, "the gate to open")
        relay.run()
