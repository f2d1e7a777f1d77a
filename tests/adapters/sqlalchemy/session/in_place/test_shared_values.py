"""Reading never writes, and no value is shared between rows."""

import functools
import gc
import weakref

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.mutable import Mutable, MutableDict

from pragmatic_ddd import invariant
from pragmatic_ddd.errors import ConcurrencyError
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned
from tests.support.sqlalchemy.statements import statements_of


class LoggedIn(DomainEvent, name="shared.user.logged-in"):
    pass


class Hasher:
    def __init__(self):
        self.use_count = 0


class Hints:
    def __init__(self, words):
        self.words = words


class Password:
    def __init__(self, text, hasher):
        self.hints = Hints(text.split())
        self.hasher = hasher

    def verify(self):
        self.hasher.use_count += 1


HASHER = Hasher()


class PasswordType(sa.TypeDecorator):
    impl = sa.String(40)
    cache_ok = True

    def __init__(self, labels):
        super().__init__()
        self.labels = labels

    def process_bind_param(self, value, dialect):
        return " ".join(value.hints.words)

    def process_result_value(self, value, dialect):
        return Password(value, HASHER)


class Settings(Mutable, dict):
    """Cannot be pickled, because it has no ``__getstate__`` to omit its weak references."""

    @classmethod
    def coerce(cls, _key, value):
        return cls(value)

    @functools.cached_property
    def word_count(self):
        return len(self["words"])


class JsonByDialect(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True

    def load_dialect_impl(self, dialect):
        return dialect.type_descriptor(sa.JSON())


class Base(orm.DeclarativeBase):
    pass


class Device(Base):
    __tablename__ = "devices"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    user_id = orm.mapped_column(sa.ForeignKey("users.id"))
    apps = orm.mapped_column(sa.JSON, default=[])


class User(Base, Versioned, AggregateRoot, name="shared.user"):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    password = orm.mapped_column(
        PasswordType(labels=["unhashable"]), default=Password("old", HASHER)
    )
    hints = orm.mapped_column(sa.PickleType, default=Hints([]))
    settings = orm.mapped_column(Settings.as_mutable(sa.JSON()), default=lambda: {"words": []})
    groups = orm.mapped_column(MutableDict.as_mutable(sa.JSON()), default=dict)
    by_variant = orm.mapped_column(sa.Text().with_variant(sa.JSON(), "sqlite"), default=list)
    by_dialect = orm.mapped_column(JsonByDialect, default=list)
    devices = orm.relationship(Device, cascade="all, delete-orphan", backref="user")

    @invariant("needs an id")
    def has_id(self):
        return self.id is not None


LISTS = {
    "ordinary object": lambda user: user.password.hints.words,
    "pickled object": lambda user: user.hints.words,
    "mutable": lambda user: user.settings["words"],
    "variant": lambda user: user.by_variant,
    "dialect": lambda user: user.by_dialect,
    "child": lambda user: user.devices[0].apps,
}


@pytest.fixture
def app(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/users.db")
    metadata = sa.MetaData()
    app = Application.service("users", engine, metadata=metadata, events=[LoggedIn], roles=[])
    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(User(id=1, devices=[Device()]))
    yield app
    app.shutdown()
    engine.dispose()


def has_word(app, list_of):
    with app.session() as session:
        return ["new" in list_of(user) for user in session.scalars(sa.select(User).order_by("id"))]


@pytest.mark.parametrize("has_event", [False, True])
def test_a_change_in_a_shared_object_writes_no_column(app, has_event):
    with statements_of(app.engine) as statements, app.unit_of_work() as work:
        user = work.get(User, 1)
        user.password.verify()
        if has_event:
            user.collect_event(LoggedIn(aggregate_id=user.id))
        work.commit()

    updates = [text.partition(" WHERE")[0] for text in statements if text.startswith("UPDATE")]
    assert updates == (["UPDATE users SET version=?"] if has_event else [])


def test_a_change_in_a_shared_object_that_cannot_be_unpickled_writes_nothing(app, monkeypatch):
    monkeypatch.setattr(Hasher, "__setstate__", None, raising=False)
    with app.unit_of_work() as work:
        user = work.get(User, 1)
        user.password.verify()
        work.commit()

    assert user.version == 1


def test_reading_a_cached_property_of_a_mutable_writes_nothing(app):
    with app.unit_of_work() as work:
        user = work.get(User, 1)
        assert user.settings.word_count == 0
        work.commit()

    assert user.version == 1


def test_reading_does_not_overwrite_a_concurrent_change(app):
    with app.unit_of_work() as work:
        work.get(User, 1).password.verify()
        with app.engine.begin() as rival:
            rival.exec_driver_sql("UPDATE users SET password = 'new'")
        work.commit()

    assert has_word(app, LISTS["ordinary object"]) == [True]


def test_the_same_change_by_another_transaction_is_a_conflict(app):
    with app.unit_of_work() as first, app.unit_of_work() as second:
        for work in (first, second):
            work.get(User, 1).password.hints.words.append("new")
        first.commit()
        with pytest.raises(ConcurrencyError):
            second.commit()


def test_collecting_an_event_sends_no_query(app):
    with app.unit_of_work() as work:
        user = work.get(User, 1)
        user.password.hints.words.append("new")
        with statements_of(app.engine) as statements:
            user.collect_event(LoggedIn(aggregate_id=user.id))
        work.commit()

    assert (statements, has_word(app, LISTS["ordinary object"])) == ([], [True])


@pytest.mark.parametrize("kind", LISTS)
def test_a_change_in_place_is_stored_beside_a_change_in_a_shared_object(app, kind):
    with app.unit_of_work() as work:
        user = work.get(User, 1)
        user.password.verify()
        LISTS[kind](user).append("new")
        work.commit()

    assert has_word(app, LISTS[kind]) == [True]


@pytest.mark.parametrize("kind", ["ordinary object", "pickled object", "child"])
def test_rows_do_not_share_a_column_default(app, kind):
    with app.unit_of_work() as work:
        users = [User(id=number, devices=[Device()]) for number in (2, 3)]
        work.session.add_all(users)
        work.session.flush()
        LISTS[kind](users[0]).append("new")
        work.commit()

    assert has_word(app, LISTS[kind]) == [False, True, False]
    assert users[0].password.hasher is HASHER


@pytest.mark.parametrize("strategy", ["evaluate", "fetch"])
def test_rows_do_not_share_the_value_of_an_update(app, strategy):
    with app.unit_of_work() as work:
        users = [work.get(User, 1), User(id=2)]
        work.add(users[1])
        update = sa.update(User).values(groups={"words": []})
        options = {"synchronize_session": strategy, "pragmatic_ddd_skip_invariants": True}
        work.session.execute(update, execution_options=options)
        users[0].groups["words"].append("new")
        work.commit()

    assert has_word(app, lambda user: user.groups["words"]) == [True, False]


@pytest.fixture
def stream(app, monkeypatch):
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.session.in_place.mutations._OBJECTS_PER_RELEASE", 10
    )
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.session.in_place.mutations._HOLDS_PER_COLLECTION", 10
    )
    with app.session() as session:
        session.add_all(User(id=number, devices=[Device()]) for number in range(2, 61))
        session.commit()
    with app.session() as session:
        query = sa.select(User).order_by(User.id).execution_options(yield_per=2)
        yield session, session.scalars(query)


def test_a_plain_session_frees_streamed_aggregates_but_stores_their_changes(app, stream):
    session, users = stream
    seen = []
    kept = None
    for user in users:
        seen.append(weakref.ref(user.devices[0].user))
        if user.id == 1:
            user.by_variant.append("new")
        elif user.id == 2:
            kept = user
        elif user.id == 30:
            kept.by_variant.append("new")
            kept = None

    assert sum(reference() is not None for reference in seen) < 30
    session.commit()
    assert has_word(app, LISTS["variant"])[:3] == [True, True, False]


def test_the_collector_is_not_run_while_it_is_disabled(stream, monkeypatch):
    monkeypatch.setattr(
        "pragmatic_ddd_sqlalchemy.session.in_place.mutations._HOLDS_PER_COLLECTION", 1
    )
    session, users = stream
    gc.disable()
    try:
        collections = gc.get_stats()
        kept = list(users)
        session.commit()
        session.refresh(kept[0])
        assert gc.get_stats() == collections
    finally:
        gc.enable()
