"""The programs of ``test_imports.py``."""

import datetime as dt
import importlib
import os
import sys
import typing

_DEFERRING_PACKAGES = (
    "pragmatic_ddd.application.consumer",
    "pragmatic_ddd_app",
    "pragmatic_ddd_local",
    "pragmatic_ddd_sqlalchemy",
    "pragmatic_ddd_sqlalchemy.operations",
)


def _own_modules():
    names = {module.__name__ for module in list(sys.modules.values()) if module}
    return {name for name in names if name.startswith("pragmatic_ddd")}


def import_for_models():
    core = importlib.import_module("pragmatic_ddd")

    assert all(getattr(core, name) for name in core.__all__)
    assert len(_own_modules()) <= 61, len(_own_modules())
    from pragmatic_ddd_app import AggregateRoot, DomainEvent  # noqa: F401

    assert "pragmatic_ddd_sqlalchemy.on_import.alembic_detection" in sys.modules
    assert "pragmatic_ddd_sqlalchemy.on_import.entities" in sys.modules
    from pragmatic_ddd_app import Versioned  # noqa: F401

    assert len(_own_modules()) <= 81, len(_own_modules())
    from pragmatic_ddd_app import ExactDecimalType, map_aggregate  # noqa: F401

    assert len(_own_modules()) <= 159, len(_own_modules())


def handle_a_job_and_an_event(url):
    import sqlalchemy as sa
    from sqlalchemy import orm

    from pragmatic_ddd_app import (
        AggregateRoot,
        Application,
        DomainEvent,
        Job,
        Router,
        Versioned,
        enqueue,
    )

    class Base(orm.DeclarativeBase):
        pass

    class Order(Base, Versioned, AggregateRoot, name="imports.order"):
        __tablename__ = "orders"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    class PlaceOrder(Job, name="imports.place-order"):
        pass

    class OrderPlaced(DomainEvent, name="imports.order-placed"):
        pass

    router = Router()
    handled = []

    @router.subscriber("orders")
    def place(job: PlaceOrder, session: orm.Session):
        order = Order(id=1)
        order.collect_event(OrderPlaced(aggregate_id="1"))
        session.add(order)

    @router.subscriber("mail")
    def confirm(event: OrderPlaced):
        handled.append(event)

    def request_order(job: PlaceOrder, session: orm.Session):
        enqueue(session, job)

    engine = sa.create_engine(url)
    app = Application.service("shop", engine, metadata=Base.metadata, routers=[router])
    loaded = _own_modules()
    Base.metadata.create_all(engine)
    with app:
        app.execute(request_order, PlaceOrder())
        assert app.wait_until_idle(dt.timedelta(seconds=50))

    assert handled
    assert _own_modules() == loaded, _own_modules() - loaded
    assert len(loaded) <= 624, len(loaded)
    unused = ("mysql.backend", "postgresql.backend", "doctor.checks", "_operations", ".timeline")
    assert not [name for name in loaded if name.endswith(unused)]
    assert "http.server" not in sys.modules
    for method in (Application.run_checks, Application.jobs.func, Application.timers.func):
        assert typing.get_type_hints(method)


def import_beside_freezegun(folder):
    sys.path.append(folder)
    assert "unittest" not in sys.modules  # as in a script
    assert "pytest" not in sys.modules
    for name in _DEFERRING_PACKAGES:
        package = importlib.import_module(name)
        assert set(package.__all__) <= vars(package).keys()
        for module, names in package._DEFERRED.items():
            for deferred in names:
                assert getattr(package, deferred) is getattr(sys.modules[module], deferred)


def import_without_sources(folder):
    sys.path.insert(0, folder)
    package = importlib.import_module("pragmatic_ddd_app")

    assert package.__file__.endswith(".pyc"), package.__file__
    assert all(getattr(package, name) for name in package.__all__)


def read_a_submodule_as_an_attribute():
    package = importlib.import_module("pragmatic_ddd_sqlalchemy")

    assert not hasattr(package, "migrations")
    from pragmatic_ddd_sqlalchemy import migrations

    assert package.migrations is migrations


def import_each_first(modules):
    # The forks share the packages that every module loads, but nothing that is deferred.
    importlib.import_module("pragmatic_ddd_app")
    for module in modules:
        if os.fork() == 0:
            importlib.import_module(module)
            os._exit(0)
        assert os.wait()[1] == 0, module
