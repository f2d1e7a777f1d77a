"""punq builds the adapters from the annotations of their constructors."""

import punq
import pytest
import sqlalchemy as sa

from pragmatic_ddd import IEventManager, IEventSerializer, IOutboxStore
from pragmatic_ddd_local import InMemoryEventManager, ThreadPoolEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    SqlAlchemySegmentAllocator,
    create_sqlite_engine,
    outbox_table,
)


@pytest.fixture
def container(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    container = punq.Container()
    container.register(sa.Engine, instance=engine)
    yield container
    engine.dispose()


@pytest.mark.parametrize("adapter", [SqlAlchemyOutboxStore, SqlAlchemySegmentAllocator])
def test_an_adapter_receives_the_registered_engine(container, adapter):
    container.register(adapter)

    assert container.resolve(adapter).engine is container.resolve(sa.Engine)


def test_the_store_uses_the_table_of_its_registration(container):
    table = outbox_table(sa.MetaData(), "shop_outbox")
    table.create(container.resolve(sa.Engine))
    container.register(IOutboxStore, SqlAlchemyOutboxStore, table=table)

    assert container.resolve(IOutboxStore).backlog().pending == 0


def test_a_missing_engine_is_named():
    container = punq.Container()
    container.register(IOutboxStore, SqlAlchemyOutboxStore)

    with pytest.raises(punq.MissingDependencyError, match=r"\.Engine'>$"):
        container.resolve(IOutboxStore)


@pytest.mark.parametrize("manager", [InMemoryEventManager, ThreadPoolEventManager])
def test_a_local_event_manager_receives_the_registered_serializer(container, manager):
    serializer = OrjsonEventSerializer(EventTypeRegistry())
    container.register(IEventSerializer, instance=serializer)
    container.register(IEventManager, manager)

    assert container.resolve(IEventManager).serializer is serializer
