"""Projections keep the latest version despite duplicates and delays; version resolvers."""

import secrets
import threading
from collections.abc import Callable, Iterator
from typing import Any

import attrs
import pytest
import sqlalchemy as sa
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import ConcurrencyError, OutboxStoreError
from pragmatic_ddd.ports import IAggregateVersionResolver
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyAggregateVersionResolver,
    SqlAlchemyProjectionMaterializer,
)
from tests.support.databases import has_snapshot_isolation
from tests.support.sqlalchemy.databases import EVERY_DATABASE, any_shop, shop
from tests.support.sqlalchemy.models import Note, Order
from tests.support.sqlalchemy.outboxes import engine_of
from tests.support.sqlalchemy.shop import Shop

__all__ = ["any_shop", "shop"]

_metadata = sa.MetaData()
_summary = sa.Table(
    f"v{secrets.token_hex(4)}_summary",
    _metadata,
    sa.Column("order_id", sa.String(40), primary_key=True),
    sa.Column("customer", sa.String(40), nullable=False),
    sa.Column("version", sa.Integer, nullable=False),
)


@attrs.frozen
class Summary:
    order_id: str
    customer: str | None = "Ada"


@pytest.fixture(params=EVERY_DATABASE, scope="module")
def engine(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[sa.Engine]:
    engine = engine_of(request.param, tmp_path_factory.mktemp("views"))
    _metadata.create_all(engine)
    yield engine
    _metadata.drop_all(engine)
    engine.dispose()


@pytest.fixture
def views(engine: sa.Engine) -> sa.Engine:
    with engine.begin() as connection:
        connection.execute(sa.delete(_summary))
    return engine


Summaries = SqlAlchemyProjectionMaterializer[Summary]


def summaries(session: Session | sa.Connection) -> Summaries:
    return SqlAlchemyProjectionMaterializer(Summary, _summary, session)


def rows(engine: sa.Engine) -> list[tuple[Any, ...]]:
    with engine.connect() as connection:
        found = connection.execute(sa.select(_summary).order_by(_summary.c.order_id))
        return [tuple(row) for row in found]


@settings(
    max_examples=15,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(versions=st.lists(st.integers(1, 5), min_size=1, max_size=8))
def test_the_latest_version_wins_in_any_arrival_order(
    views: sa.Engine, versions: list[int]
) -> None:
    written = []
    with views.begin() as connection:
        connection.execute(sa.delete(_summary))
        for version in versions:
            view = Summary("o1", f"of {version}")
            written.append(summaries(connection).materialize(view, version=version))

    latest = [max(versions[: index + 1]) for index in range(len(versions))]
    assert written == [
        index == 0 or latest[index] > latest[index - 1] for index in range(len(versions))
    ]
    assert rows(views) == [("o1", f"of {max(versions)}", max(versions))]


def test_a_late_update_recreates_a_removed_view_unless_it_has_a_tombstone(
    views: sa.Engine,
) -> None:
    with views.begin() as connection:
        summaries(connection).materialize(Summary("o1"), version=2)
        summaries(connection).remove("o1")
        assert summaries(connection).materialize(Summary("o1", "late"), version=1)

        summaries(connection).materialize(Summary("o2", "deleted"), version=2)
        assert not summaries(connection).materialize(Summary("o2", "late"), version=1)
    assert rows(views) == [("o1", "late", 1), ("o2", "deleted", 2)]


def test_it_joins_the_callers_transaction(views: sa.Engine) -> None:
    with Session(views) as session:
        summaries(session).materialize(Summary("o1"), version=1)
        session.rollback()

    assert rows(views) == []


def test_the_later_version_wins_between_concurrent_inserts(views: sa.Engine) -> None:
    if views.dialect.name == "sqlite":
        pytest.skip("this database has one writer: the second transaction waits for the first")
    outcomes = list[bool]()
    # MySQL's and MariaDB's default keeps a snapshot from before the other one's commit.
    level = "READ COMMITTED" if views.dialect.name == "postgresql" else "REPEATABLE READ"

    def write_once(version: int) -> None:
        with views.execution_options(isolation_level=level).begin() as connection:
            outcomes.append(summaries(connection).materialize(Summary("o1"), version=version))

    def write(version: int) -> None:
        try:
            write_once(version)
        except ConcurrencyError:
            if not has_snapshot_isolation(views):
                raise
            write_once(version)

    for version in (1, 3):
        with views.begin() as connection:
            connection.execute(sa.delete(_summary))
        with views.begin() as connection:
            summaries(connection).materialize(Summary("o1", "Bob"), version=2)
            thread = threading.Thread(target=write, args=(version,))
            thread.start()
            thread.join(0.2)  # the thread waits for this transaction, unless it starts late
            assert thread.is_alive()
        thread.join()

        assert [row[2] for row in rows(views)] == [max(2, version)]
    assert outcomes == [False, True]


def test_a_constraint_violation_raises_and_the_transaction_stays_usable(
    views: sa.Engine,
) -> None:
    with views.begin() as connection:
        with pytest.raises(OutboxStoreError) as refused:
            summaries(connection).materialize(Summary("o1", None), version=1)
        summaries(connection).materialize(Summary("o2"), version=1)

    assert isinstance(refused.value.__cause__, sa.exc.IntegrityError)
    assert not refused.value.retryable
    assert rows(views) == [("o2", "Ada", 1)]


def test_a_database_failure_is_an_outbox_store_error() -> None:
    lost = sa.create_engine("sqlite://", poolclass=sa.NullPool)  # without the table
    with lost.connect() as connection:
        calls: list[Callable[[Summaries], object]] = [
            lambda projection: projection.materialize(Summary("o1"), version=1),
            lambda projection: projection.remove("o1"),
            lambda projection: projection.version_of("o1"),
        ]
        for call in calls:
            with pytest.raises(OutboxStoreError):
                call(summaries(connection))


def test_an_invalid_view_or_version_is_rejected() -> None:
    with sa.create_engine("sqlite://", poolclass=sa.NullPool).connect() as connection:
        materialize: Callable[..., object] = summaries(connection).materialize
        with pytest.raises(TypeError, match=r"^view = 'o1': expected a Summary$"):
            materialize("o1", version=1)
        with pytest.raises(ValueError, match=r"^version = 0: must be at least 1$"):
            materialize(Summary("o1"), version=0)


@attrs.frozen
class Wide:
    order_id: str
    weight: int


@attrs.frozen
class Keyless:
    customer: str


@pytest.mark.parametrize(
    ("parts", "kind", "complaint"),
    [
        ({"view_type": str}, TypeError, r"^view_type must be an attrs class, got <class str>$"),
        (
            {"view_type": Summary("o1")},
            TypeError,
            r"^view_type must be an attrs class, got <Summary",
        ),
        ({"table": "summary"}, TypeError, r"^table = 'summary': expected a Table$"),
        ({"session": None}, TypeError, r"^session = None: expected a Session$"),
        ({"version_column": "v"}, ValueError, r"^table .* has no column for v$"),
        (
            {"view_type": Keyless},
            ValueError,
            r"^view_type <class Keyless> has no field for order_id",
        ),
        ({"view_type": Wide}, ValueError, r"^table .* has no column for weight$"),
        (
            {"table": sa.Table("bare", sa.MetaData(), sa.Column("order_id", sa.Integer))},
            ValueError,
            r"^table bare must have a single-column primary key, got 0 columns$",
        ),
    ],
)
def test_an_invalid_argument_is_named(
    parts: dict[str, object], kind: type[Exception], complaint: str
) -> None:
    make: Callable[..., object] = SqlAlchemyProjectionMaterializer
    right = {"view_type": Summary, "table": _summary, "session": Session()}
    with pytest.raises(kind, match=complaint):
        make(**right | parts)


def test_the_resolver_returns_the_committed_version_during_a_write(any_shop: Shop) -> None:
    any_shop.place("o1")
    versions: IAggregateVersionResolver = SqlAlchemyAggregateVersionResolver(
        Order, any_shop.sessions
    )
    with any_shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()

        assert versions.current_version("o1") == 1
        session.commit()
    assert versions.current_version("o1") == 2
    assert versions.current_version("o2") is None
    assert any_shop.engine.pool.checkedout() == 0  # type: ignore[attr-defined]  # a QueuePool


def test_a_database_failure_is_an_outbox_store_error_for_the_resolver(shop: Shop) -> None:
    def refuse(*_: object) -> None:
        raise sa.exc.OperationalError("BEGIN", None, ConnectionRefusedError())

    versions = SqlAlchemyAggregateVersionResolver(Order, shop.sessions)
    sa.event.listen(shop.engine, "begin", refuse)
    with pytest.raises(OutboxStoreError):
        versions.current_version("o1")
    sa.event.remove(shop.engine, "begin", refuse)


def test_an_invalid_argument_of_the_resolver_is_named(shop: Shop) -> None:
    make: Callable[..., object] = SqlAlchemyAggregateVersionResolver
    with pytest.raises(TypeError, match=r"^aggregate_type: <class Note> is mapped without a"):
        make(Note, shop.sessions)
    with pytest.raises(TypeError, match=r"^sessions = None: expected a sessionmaker$"):
        make(Order, None)
