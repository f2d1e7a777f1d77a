"""An error of a ``do_connect`` listener or a creator is an outage, and still matches its class."""

import asyncio
import copy
import dataclasses
import pickle

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import DomainError, InfrastructureError, OutboxStoreError
from tests.adapters.app.shop import Order
from tests.support.durable.service import Note, an_app

URL = "postgresql+psycopg://"  # no test gets as far as the driver


class TokenError(Exception):
    def __init__(self, status):
        super().__init__()
        self.status = status


class KeywordError(TokenError):
    def __new__(cls, *, status):
        return super().__new__(cls, status)

    def __init__(self, *, status):
        super().__init__(status)


class SlotsError(TokenError):
    __slots__ = ("status", "unset")


class ArgumentsError(Exception):
    @property
    def status(self):
        return self.args[0]


class StateError(ArgumentsError):
    def __setstate__(self, state):
        self.scope = state.get("scope")


@attrs.frozen
class FrozenError(Exception):
    status: int


@dataclasses.dataclass
class UnhashableError(Exception):
    status: int


class FinalError(TokenError):
    def __init_subclass__(cls):
        raise RuntimeError("this class is final")


class ApplicationError(TokenError, InfrastructureError):
    pass


def refusing_app(error):
    def connect():
        raise error

    return an_app(sa.create_engine(URL, creator=connect))


def read(session: orm.Session):
    session.get(Note, 1)


def write(unit: IUnitOfWork):
    unit.session.add(Note(label="a1"))


@pytest.mark.parametrize("command", [read, write])
@pytest.mark.parametrize(
    "create",
    [
        TokenError,
        lambda status: KeywordError(status=status),
        SlotsError,
        ArgumentsError,
        FrozenError,
        UnhashableError,
        FinalError,
        ApplicationError,
    ],
)
def test_a_command_raises_an_outage_with_the_class_and_the_attributes(create, command):
    error = create(503)

    with pytest.raises(type(error)) as caught:
        refusing_app(error).execute(command)

    assert isinstance(caught.value, OutboxStoreError)
    assert (caught.value.status, caught.value.retryable) == (503, True)
    assert caught.value.__cause__ is error
    assert str(caught.value).startswith(type(error).__name__)
    assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


@pytest.mark.parametrize("error", [ArgumentsError(503, "busy"), StateError()], ids=repr)
@pytest.mark.parametrize("duplicate", [copy.copy, lambda error: pickle.loads(pickle.dumps(error))])
def test_the_class_and_the_arguments_reach_another_process(error, duplicate):
    with pytest.raises(ArgumentsError) as caught:
        refusing_app(error).execute(read)

    received = duplicate(duplicate(caught.value))

    assert isinstance(received, ArgumentsError)
    assert isinstance(received, OutboxStoreError)
    assert caught.value.args == received.args == error.args
    assert repr(received) == f"OutboxStoreError({str(caught.value)!r})"


def test_a_network_error_has_only_the_message_in_its_arguments_and_its_pickle():
    error = ConnectionRefusedError(111, "refused")
    error.request = {"Authorization": "secret"}

    with pytest.raises(ConnectionRefusedError) as caught:
        refusing_app(error).execute(read)

    assert caught.value.args == (str(caught.value),)
    assert b"secret" not in pickle.dumps(caught.value)


def test_the_fields_of_a_built_in_error_stay_readable():
    error = FileNotFoundError(2, "No such file or directory", "token.txt")

    with pytest.raises(FileNotFoundError) as caught:
        refusing_app(error).execute(read)

    assert (caught.value.errno, caught.value.filename) == (2, "token.txt")


@pytest.mark.parametrize("command", [read, write])
@pytest.mark.parametrize(
    "error",
    [
        KeyboardInterrupt(),
        asyncio.CancelledError(),
        DomainError("unknown tenant"),
        ExceptionGroup("cannot be extended", [TokenError(503)]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_command_raises_other_errors_unchanged(error, command):
    with pytest.raises(type(error)) as caught:
        refusing_app(error).execute(command)

    assert caught.value is error


def test_a_store_reports_an_outage_even_if_the_class_cannot_be_extended():
    app = refusing_app(ExceptionGroup("no token", [TokenError(503)]))

    with pytest.raises(OutboxStoreError, match="no token"):
        app.operations.status()


def test_the_same_class_from_the_command_itself_is_not_an_outage():
    def call_api(session: orm.Session):
        raise TokenError(503)

    with pytest.raises(TokenError) as caught:
        refusing_app(TokenError(0)).execute(call_api)

    assert not isinstance(caught.value, OutboxStoreError)


@pytest.mark.parametrize("path", ["start", "status", "commit", "dry run"])
def test_other_calls_raise_an_outage_with_the_class(path):
    app = refusing_app(TokenError(503))

    def commit():
        with app.unit_of_work() as unit:
            write(unit)
            unit.commit()

    def dry_run():
        with app.unit_of_work() as unit:
            unit.register(Order(id=1), logic=lambda _: read(unit.session))
            unit.try_commit()

    calls = {"start": app.start, "status": app.operations.status}
    calls |= {"commit": commit, "dry run": dry_run}
    with pytest.raises(TokenError) as caught:
        calls[path]()

    assert isinstance(caught.value, OutboxStoreError)


@pytest.mark.parametrize("path", ["start", "command", "commit"])
def test_async_calls_raise_an_outage_with_the_class(path):
    async def connect():
        raise TokenError(503)

    app = an_app(create_async_engine("postgresql+asyncpg://", async_creator=connect))

    async def read_async(session: AsyncSession):
        await session.get(Note, 1)

    async def call():
        if path == "start":
            await app.__aenter__()
        elif path == "command":
            await app.execute(read_async)
        else:
            async with app.unit_of_work() as unit:
                write(unit)
                await unit.commit()

    with pytest.raises(TokenError) as caught:
        asyncio.run(call())

    assert isinstance(caught.value, OutboxStoreError)
    assert caught.value.status == 503
