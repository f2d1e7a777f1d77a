"""Services never keep the session, unit of work or context of an earlier event."""

import functools
import gc
import itertools
import weakref
from unittest import mock

import attrs
import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.application.diagnosis import Severity
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import MessageContext
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.app.shop import Paid, an_app, database


def service_class(**dependencies):
    fields = {name: attrs.field(type=kind) for name, kind in dependencies.items()}
    return attrs.make_class("Service", fields, slots=True)


Mailer = service_class()
Parcels = service_class(session=orm.Session)
Packing = service_class(parcels=Parcels)
Audit = service_class(context=MessageContext)
Mediator = service_class(container=punq.Container)


class Tenant:
    def __init__(self, context: MessageContext):
        self.name = context.headers["tenant"]


@pytest.fixture
def container():
    container = punq.Container()
    for service in (Mailer, Parcels, Packing, Audit, Mediator, Tenant):
        container.register(service)
    return container


@pytest.fixture
def app(tmp_path, container):
    with database("sqlite", tmp_path) as engine:
        yield an_app(engine, container=container)


@pytest.fixture
def in_handler(app, outbox_tester):
    """Return a function that calls an action with a handler's container and session."""
    actions = []
    order_ids = itertools.count()  # a failed event blocks the later ones of its order

    @app.subscriber("mediate")
    def mediate(event: Paid, session: orm.Session, mediator: Mediator):
        actions.pop()(mediator.container, session)

    outbox = outbox_tester(app)

    def run(action):
        actions.append(action)
        outbox.deliver(Paid(aggregate_id=next(order_ids), cents=5))
        assert not actions

    return run


def subscribe(app, container, service):
    container.register(service)

    @app.subscriber("pack")
    def pack(event: Paid, injected: service): ...


@pytest.mark.parametrize(
    "shared", [orm.Session, IUnitOfWork, MessageContext, Parcels, Packing, Audit]
)
def test_a_singleton_is_rejected_if_its_user_has_the_same_dependency(app, container, shared):
    singleton = service_class(shared=shared)
    container.register(singleton, scope=punq.Scope.singleton)
    subscribe(app, container, service_class(shared=shared, singleton=singleton))

    with pytest.raises(SubscriptionError, match="'injected' depends on a singleton"), app:
        pass


def test_doctor_fails_for_a_singleton_that_the_start_would_reject(app, container):
    container.register(Parcels, scope=punq.Scope.singleton)
    subscribe(app, container, service_class(parcels=Parcels))

    (check,) = [result for result in app.run_checks() if result.check == "subscribers"]

    (error,) = [finding for finding in check.findings if finding.severity.name == "ERROR"]
    assert "depends on a singleton" in error.problem


def test_a_singleton_is_rejected_if_another_dependency_needs_a_real_message(app, container):
    container.register(Parcels, scope=punq.Scope.singleton)
    subscribe(app, container, service_class(parcels=Parcels, tenant=Tenant))

    with pytest.raises(SubscriptionError, match="depends on a singleton"), app:
        pass


def test_a_shared_object_that_receives_each_new_session_is_accepted(app, container):
    shared = Parcels(session=None)

    class Rebinding:
        def __init__(self, session: orm.Session, mailer: Mailer):
            shared.session = session
            self.session = session
            self.parcels = shared
            self.mailer = mailer

    container.register(Mailer, scope=punq.Scope.singleton)
    subscribe(app, container, Rebinding)

    with app:
        assert shared.session is not None


@pytest.mark.parametrize(
    "resolve",
    [
        lambda injected, _: injected.resolve(Parcels),
        lambda injected, _: injected.resolve_all(Packing),
        lambda injected, _: injected.instantiate(Packing),
        lambda injected, _: injected.child().resolve(Parcels),
    ],
)
def test_a_singleton_that_is_resolved_in_the_handler_is_rejected(container, in_handler, resolve):
    container.register(Parcels, scope=punq.Scope.singleton)

    for action in (resolve, resolve, lambda injected, _: injected.resolve(Packing)):
        with pytest.raises(SubscriptionError, match="depends on a singleton"):
            in_handler(action)


def test_the_check_does_not_use_up_an_argument(in_handler):
    @attrs.frozen
    class Report:
        lines: list = attrs.field(converter=list)

    def use(injected, _):
        assert injected.instantiate(Report, lines=iter("ab")).lines == ["a", "b"]

    in_handler(use)


def test_a_singleton_with_the_container_of_a_call_is_rejected(app, container):
    container.register(Mediator, scope=punq.Scope.singleton)
    subscribe(app, container, service_class(mediator=Mediator))

    with pytest.raises(SubscriptionError, match=r"keeps the punq\.Container"), app:
        pass


def test_a_shared_service_can_keep_the_programs_container_and_a_sessionmaker(app, container):
    sessions = orm.sessionmaker(app.engine)
    container.register(Mediator, instance=Mediator(container))
    container.register(orm.sessionmaker, instance=sessions)
    prices = service_class(sessions=orm.sessionmaker, mediator=Mediator)
    container.register(prices, scope=punq.Scope.singleton)

    def read(service: prices):
        with service.sessions() as session:
            return session.scalar(sa.select(1))

    assert app.execute(read) == 1


def test_a_mock_that_has_recorded_a_session_is_accepted(app, container):
    container.register(Mailer, instance=mock.Mock())
    receipts = service_class(mailer=Mailer)
    container.register(receipts)

    def send(session: orm.Session, mailer: Mailer):
        mailer.send(session)

    def count(service: receipts):
        return service.mailer.send.call_count

    app.execute(send)

    assert app.execute(count) == 1


@pytest.mark.parametrize(
    "wrap",
    [
        lambda parcels: [parcels],
        lambda parcels: {"parcels": (parcels,)},
        lambda parcels: parcels.__repr__,
        lambda parcels: functools.partial(repr, parcels),
        lambda parcels: lambda: parcels,
    ],
    ids=["list", "dict", "method", "partial", "closure"],
)
def test_a_singleton_that_keeps_a_repository_indirectly_is_rejected(app, container, wrap):
    class Singleton:
        def __init__(self, parcels: Parcels):
            self.wrapped = wrap(parcels)

    container.register(Singleton, scope=punq.Scope.singleton)
    subscribe(app, container, service_class(parcels=Parcels, singleton=Singleton))

    with pytest.raises(SubscriptionError, match="depends on a singleton"), app:
        pass


def test_a_singleton_with_its_own_session_is_rejected(app, container):
    container.register(orm.Session, instance=orm.Session())
    container.register(Parcels, scope=punq.Scope.singleton).resolve(Parcels)
    metadata = sa.MetaData()
    app = an_app(app.engine, metadata=metadata, container=container)
    metadata.create_all(app.engine)
    subscribe(app, container, Packing)

    results = app.run_checks(skip=set(CHECKS) - {"subscribers"})
    findings = [finding for result in results for finding in result.findings]
    (error,) = [finding for finding in findings if finding.severity is Severity.ERROR]
    assert "keeps a session" in error.problem
    with pytest.raises(SubscriptionError, match=r"keeps a session.* sessionmaker"), app:
        pass


def test_objects_that_are_safe_to_share_cause_no_warning(app, container, caplog):
    thread_sessions = orm.scoped_session(orm.sessionmaker(), scopefunc=int)
    thread_sessions()

    class Service:
        def __init__(self, session: orm.Session, work: IUnitOfWork, mediator: Mediator):
            cached = session.info.setdefault("parcels", Parcels(session))
            self.parts = [app, thread_sessions, work, mediator, cached]

    subscribe(app, container, Service)

    with app:
        assert "keeps" not in caplog.text


def test_an_injected_container_is_freed_with_its_session_and_instances(in_handler):
    sessions = weakref.WeakSet()

    def use(injected, session):
        sessions.add(session)
        assert injected.resolve(Parcels).session is session
        own = Parcels(session)
        assert injected.register(Parcels, instance=own).resolve(Packing).parcels is own

    for _ in range(5):
        in_handler(use)
    gc.collect()

    assert not sessions


def test_a_singleton_that_is_registered_for_one_event_may_take_its_session(in_handler):
    def use(injected, session):
        injected.register(Parcels, scope=punq.Scope.singleton)
        assert injected.resolve(Parcels) is injected.resolve(Packing).parcels
        assert injected.resolve(Parcels).session is session

    for _ in range(20):
        in_handler(use)
        gc.collect(1)  # lets Python reuse the id of a registration
