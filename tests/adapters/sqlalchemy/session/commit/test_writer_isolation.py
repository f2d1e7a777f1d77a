"""Event order holds at every isolation level of the application."""

from collections.abc import Iterator, Sequence

import pytest
import sqlalchemy as sa
from sqlalchemy.orm.exc import StaleDataError

from pragmatic_ddd.ports import Delivered
from tests.support import servers
from tests.support.databases import has_snapshot_isolation
from tests.support.sqlalchemy.models import Counter, Happened
from tests.support.sqlalchemy.shop import Shop, shop_at


@pytest.fixture(params=["READ COMMITTED", "REPEATABLE READ"])
def postgresql_shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    with shop_at(servers.postgresql_url(), isolation_level=request.param) as shop:
        yield shop


@pytest.fixture(params=["READ COMMITTED", "REPEATABLE READ"])
def mariadb_shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    with shop_at(servers.mariadb_url(), isolation_level=request.param) as shop:
        yield shop


def a_counter(what: str) -> Counter:
    counter = Counter(id="c1")
    counter.collect_event(Happened(aggregate_id="c1", what=what))
    return counter


def _is_deleted_and_inserted_again(
    shop: Shop, *, is_refused_first: bool = False, first_statements: Sequence[str] = ()
) -> None:
    with shop.sessions.begin() as session:
        session.add(a_counter("new"))
    store = shop.outbox.store
    ((stored, _),) = shop.eager.announced
    claimed = [row.claim for row in stored if row.claim is not None]
    claimed += store.claim([row.id for row in stored], lease=store.horizon)
    store.mark_sent([Delivered(claimed=row, receipt="") for row in claimed])

    with shop.sessions() as inserting:
        for statement in first_statements:
            inserting.execute(sa.text(statement))
        inserting.execute(sa.select(sa.func.count()).select_from(store.table)).all()  # a snapshot
        with shop.sessions.begin() as deleting:
            counter = deleting.get_one(Counter, "c1")
            counter.collect_event(Happened(aggregate_id="c1", what="deleted"))
            deleting.delete(counter)
        if is_refused_first:
            inserting.add(a_counter("refused"))
            with pytest.raises(StaleDataError):
                inserting.commit()
            inserting.rollback()
        inserting.add(a_counter("new again"))
        inserting.commit()


@pytest.mark.service("postgresql")
def test_on_postgresql_a_new_aggregate_does_not_overtake_the_deletion_of_its_predecessor(
    postgresql_shop: Shop,
) -> None:
    _is_deleted_and_inserted_again(postgresql_shop)

    assert len(postgresql_shop.owners()) == 3
    assert not postgresql_shop.owners()[-1]


@pytest.mark.service("mariadb")
def test_on_mariadb_a_new_aggregate_does_not_overtake_the_deletion_of_its_predecessor(
    mariadb_shop: Shop,
) -> None:
    with mariadb_shop.engine.connect() as connection:
        has_snapshot = connection.get_isolation_level() == "REPEATABLE READ"
    is_refused = has_snapshot and has_snapshot_isolation(mariadb_shop.engine)

    _is_deleted_and_inserted_again(mariadb_shop, is_refused_first=is_refused)

    assert len(mariadb_shop.owners()) == 3
    assert not mariadb_shop.owners()[-1]


@pytest.mark.service("mariadb")
def test_on_mariadb_a_level_for_one_transaction_does_not_let_an_event_overtake() -> None:
    with shop_at(servers.mariadb_url(), isolation_level="READ COMMITTED") as shop:
        statements = ["SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"]
        if has_snapshot_isolation(shop.engine):  # it would reject the insert
            statements.insert(0, "SET innodb_snapshot_isolation = OFF")

        _is_deleted_and_inserted_again(shop, first_statements=statements)

        assert len(shop.owners()) == 3
        assert not shop.owners()[-1]
