"""The factory of the Flask guide, called more than once, and writes that stay in ``db.session``."""

import contextlib
import gc
import weakref

import pytest
import sqlalchemy as sa
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

from pragmatic_ddd.errors import ConcurrencyError, UnitOfWorkError
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    Job,
    Router,
    SessionScope,
    Versioned,
    enqueue,
)
from pragmatic_ddd_app.session_arguments import outbox_of, sync_session_of
from pragmatic_ddd_pytest import OutboxTester
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.support.calls import count_calls
from tests.support.waiting import eventually


class SendMail(Job, name="flask.send-mail"):
    pass


class Shop:
    def __init__(self, folder):
        self.folder = folder
        self.db = SQLAlchemy()
        self.router = Router()
        self.engines = weakref.WeakSet()
        self.handle = lambda: None
        self.router.subscriber("mail", event_type=SendMail)(lambda _: self.handle())

        class Note(self.db.Model):
            id = sa.Column(sa.Integer, primary_key=True)

        self.note_class = Note

    def create_app(self, name, *, sessions=True, scope=True):
        db = self.db
        web = Flask(name)
        web.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{self.folder}/{name}.db"
        db.init_app(web)
        with web.app_context():
            self.engines.add(db.engine)
            web.extensions["pragmatic_ddd"] = Application.service(
                "shop",
                db.engine,
                metadata=db.metadata,
                routers=[self.router],
                sessions=db.session if sessions else None,
                middleware=[lambda _: web.app_context(), *[SessionScope(db.session)] * scope],
            )
            db.create_all()
        return web

    def enqueue_mail(self):
        enqueue(self.db.session, SendMail())
        self.db.session.commit()


@pytest.fixture
def shop(tmp_path):
    misuse.logged_at.clear()
    shop = Shop(tmp_path)
    yield shop
    for engine in shop.engines:
        engine.dispose()


def rejected_if(is_rejected, message):
    if is_rejected:
        return pytest.raises(UnitOfWorkError, match=message)
    return contextlib.nullcontext()


def app_of(web):
    return web.extensions["pragmatic_ddd"]


@pytest.mark.parametrize("second_name", ["first", "second"])
def test_each_app_keeps_its_outbox(shop, second_name):
    first = shop.create_app("first")
    second = shop.create_app(second_name)

    for web in (first, second):
        with web.app_context(), OutboxTester(app_of(web)) as tester:
            shop.enqueue_mail()
            assert len(tester.deliver()) == 1
            assert outbox_of(sync_session_of(shop.db.session)) is app_of(web).outbox


def test_an_applications_own_sessions_keep_its_outbox_on_a_shared_engine(shop):
    web = shop.create_app("first")
    app = app_of(web)
    later = Application.service("later", app.engine, metadata=sa.MetaData())

    def find_outbox(_: None, session: orm.Session):
        return outbox_of(session)

    with web.app_context():
        assert outbox_of(sync_session_of(shop.db.session)) is later.outbox
        assert outbox_of(app.session()) is app.outbox
        assert app.execute(find_outbox, None) is app.outbox
    found = []
    shop.handle = lambda: found.append(outbox_of(sync_session_of(shop.db.session)))
    with OutboxTester(app) as tester:
        later.outbox.attach(app.engine)
        tester.deliver(SendMail())
    assert found == [app.outbox]


def test_a_factory_keeps_its_outbox_if_it_is_bound_or_the_engine_has_none(shop):
    first = app_of(shop.create_app("first"))
    second = app_of(shop.create_app("second"))
    factory = orm.sessionmaker()
    first.outbox.attach(factory)

    assert outbox_of(factory(bind=sa.create_engine("sqlite://"))) is first.outbox
    assert outbox_of(factory(bind=second.engine)) is second.outbox
    for bound in (
        {"bind": second.engine},
        {"bind": None, "binds": {first.store.table: second.engine}},
    ):
        factory.configure(**bound)
        assert outbox_of(factory()) is first.outbox


def test_an_unused_app_is_freed_also_after_it_has_run(shop):
    def run_app():
        web = shop.create_app("first")
        with app_of(web) as app, web.app_context():
            shop.enqueue_mail()
            assert app.wait_until_idle()
        app.engine.dispose()  # after the shutdown, so that no poll connects again
        return weakref.ref(web)

    unused = run_app()
    shop.create_app("latest")  # db.session keeps the latest outbox, for other engines

    def is_freed():
        gc.collect()
        return unused() is None

    eventually(is_freed)  # a thread that is ending may still refer to it


def test_the_engine_of_the_latest_app_keeps_its_outbox(shop):
    engine = app_of(shop.create_app("first", sessions=False)).engine
    gc.collect()

    with orm.Session(engine) as session:
        assert outbox_of(session).store.engine is engine


@pytest.mark.parametrize("sessions", [False, True])
@pytest.mark.parametrize("scope", [False, True])
def test_a_handlers_uncommitted_writes_are_stored_or_fail_it(shop, sessions, scope):
    web = shop.create_app("first", sessions=sessions, scope=scope)
    shop.handle = lambda: shop.db.session.add(shop.note_class())
    with OutboxTester(app_of(web)) as tester:
        with web.app_context():
            shop.enqueue_mail()
        with rejected_if(not scope, "add SessionScope"):
            tester.deliver()

    with web.app_context():
        assert shop.note_class.query.count() == scope


@pytest.mark.parametrize("commits", [False, True])
def test_a_handlers_own_app_context_must_not_discard_writes(shop, commits):
    web = shop.create_app("first")

    def add_note():
        with web.app_context():
            shop.db.session.add(shop.note_class())
            if commits:
                shop.db.session.commit()

    shop.handle = add_note
    with OutboxTester(app_of(web)) as tester:
        with web.app_context():
            shop.enqueue_mail()
        with rejected_if(not commits, "closed the session of SessionScope"):
            tester.deliver()

    with web.app_context():
        assert shop.note_class.query.count() == commits


@pytest.mark.parametrize("sessions", [False, True])
@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("step", ["reads", "adds", "flushes", "commits", "undoes"])
def test_a_command_fails_if_it_leaves_uncommitted_writes(shop, sessions, has_begun, step, caplog):
    web = shop.create_app("first", sessions=sessions)
    session = shop.db.session

    def add_note(_: None):
        shop.note_class.query.count()
        savepoint = session.begin_nested() if step == "undoes" else None
        if step != "reads":
            session.add(shop.note_class())
        if savepoint is not None:
            session.flush()
            savepoint.rollback()
        if step == "flushes":
            session.flush()
        if step == "commits":
            session.commit()

    with web.test_request_context():
        if has_begun:
            shop.note_class.query.count()
        is_rejected = step in ("adds", "flushes")
        with rejected_if(is_rejected, "in place of db.session"):
            app_of(web).execute(add_note, None)
        # The request's own transaction is not rolled back for it, but cannot store a part.
        with rejected_if(is_rejected and has_begun, "call rollback"):
            session.commit()
        session.rollback()
        session.commit()
        assert shop.note_class.query.count() == (step == "commits")

    assert not caplog.records


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_retry_does_not_commit_what_the_failed_attempt_has_left(shop, has_begun):
    web = shop.create_app("first")
    calls = []

    def add_note(_: None):
        calls.append(1)
        shop.db.session.add(shop.note_class())
        if len(calls) == 1:
            raise ConcurrencyError("of another transaction")
        shop.db.session.commit()

    with web.test_request_context():
        if has_begun:
            shop.note_class.query.count()
        with rejected_if(has_begun, "call rollback"):
            app_of(web).execute(add_note, None)
        shop.db.session.rollback()
        assert shop.note_class.query.count() == (not has_begun)


@pytest.mark.parametrize(
    ("context", "is_testing", "warns"),
    [
        ("app_context", False, False),
        ("test_request_context", True, False),
        ("test_request_context", False, True),
    ],
)
def test_only_a_real_request_expects_a_running_application(
    shop, context, is_testing, warns, caplog
):
    web = shop.create_app("first")
    web.testing = is_testing
    with getattr(web, context)():
        shop.enqueue_mail()

    assert ("the application is not running" in caplog.text) is warns


@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("writes", [False, True])
def test_a_command_is_not_blamed_for_the_changes_of_its_request(shop, is_flushed, writes, caplog):
    web = shop.create_app("first")

    def count_notes(_: None):
        shop.note_class.query.count()  # it flushes
        if writes:
            shop.db.session.add(shop.note_class())

    with web.test_request_context():
        shop.db.session.add(shop.note_class())
        if is_flushed:
            shop.db.session.flush()
        with rejected_if(writes, "in place of db.session"):
            app_of(web).execute(count_notes, None)
        with rejected_if(writes, "call rollback"):
            shop.db.session.commit()
        shop.db.session.rollback()
        assert shop.note_class.query.count() == (not writes)

    assert not caplog.text


@pytest.mark.parametrize("request_has", ["a change", "a job"])
@pytest.mark.parametrize("step", ["reads", "flushes", "runs SQL", "reads, then flushes"])
def test_the_work_of_a_request_does_not_hide_a_commands_sent_writes(shop, request_has, step):
    web = shop.create_app("first")
    session = shop.db.session

    def use_notes(_: None):
        if "reads" in step:
            shop.note_class.query.count()
        if "flushes" in step:
            session.add(shop.note_class())
            session.flush()
        if step == "runs SQL":
            session.execute(sa.insert(shop.note_class))

    with web.test_request_context():
        if request_has == "a change":
            session.add(shop.note_class())
        else:
            enqueue(session, SendMail())
        with rejected_if(step != "reads", "in place of db.session"):
            app_of(web).execute(use_notes, None)
        with rejected_if(step != "reads", "call rollback"):
            session.commit()
        session.rollback()
        assert shop.note_class.query.count() == (step == "reads" and request_has == "a change")


def create_basket(shop):
    class Basket(shop.db.Model, Versioned, AggregateRoot):
        aggregate_name = "flask.basket"
        id = sa.Column(sa.Integer, primary_key=True)
        items = sa.Column(sa.JSON)

    web = shop.create_app("first")
    with web.app_context():
        shop.db.session.add_all([Basket(id=1, items=[]), Basket(id=2, items=[])])
        shop.db.session.commit()
    return web, Basket


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("ending", ["returns", "queries", "raises"])
def test_a_commands_change_in_place_is_an_uncommitted_write(shop, is_loaded, ending):
    web, basket_class = create_basket(shop)
    session = shop.db.session

    def add_item(_: None):
        session.get(basket_class, 1).items.append("tea")
        if ending == "queries":
            basket_class.query.count()
        if ending == "raises":
            raise ValueError("sold out")

    with web.test_request_context():
        loaded = basket_class.query.all() if is_loaded else []
        with pytest.raises(ValueError if ending == "raises" else UnitOfWorkError):
            app_of(web).execute(add_item, None)
        with rejected_if(loaded, "call rollback"):
            session.commit()
        session.rollback()
        assert session.get(basket_class, 1).items == []


@pytest.mark.parametrize("step", ["nothing", "gets", "queries"])
def test_a_command_is_not_blamed_for_its_requests_change_in_place(shop, step):
    web, basket_class = create_basket(shop)
    session = shop.db.session

    def read_baskets(_: None):
        if step == "gets":
            session.get(basket_class, 2)
        if step == "queries":
            basket_class.query.count()

    with web.test_request_context():
        session.get(basket_class, 1).items.append("tea")
        app_of(web).execute(read_baskets, None)
        session.commit()
        assert session.get(basket_class, 1).items == ["tea"]


def test_a_command_does_not_compare_the_objects_of_a_session_that_it_does_not_use(shop):
    web, basket_class = create_basket(shop)
    session = shop.db.session

    def calls_of_a_command():
        return min(count_calls(app_of(web).execute, lambda _: None, None) for _ in range(2))

    with web.test_request_context():
        session.execute(sa.insert(basket_class), [{"id": 3 + n, "items": []} for n in range(200)])
        session.commit()
        baskets = [session.get(basket_class, 1)]
        calls_with_one = calls_of_a_command()
        baskets += basket_class.query.all()

        assert calls_of_a_command() < calls_with_one + 100
