"""The values of a command: any number of them, the calls of 0.7.0, and wrong calls."""

import asyncio
import contextlib
import dataclasses
import functools

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ConcurrencyError, ConfigurationError
from pragmatic_ddd_app import Application, AsyncUnitOfWork
from tests.adapters.app.execution.bank import Account, sync_only


@dataclasses.dataclass
class Money:
    cents: int


@dataclasses.dataclass
class Fees:
    cents = 1


@pytest.fixture
def work_class(bank):
    return AsyncUnitOfWork if bank.is_async else IUnitOfWork


@pytest.fixture
def execute(bank):
    """Executes a plain function that sends no statement, on either kind of engine."""
    bank.container.register(Fees)

    def execute_async(function, *values, **options):
        async def awaited(*arguments, **keywords):
            return function(*arguments, **keywords)

        functools.update_wrapper(awaited, function)
        return asyncio.run(bank.app.execute(awaited, *values, **options))

    return execute_async if bank.is_async else bank.app.execute


@sync_only
def test_commands_take_several_values_or_none_also_when_joined_and_retried(bank):
    conflicts = [ConcurrencyError("stale")]

    def transfer(source_id: int, target_id: int, amount: int, work: IUnitOfWork):
        work.get(Account, source_id).deposit(-amount)
        work.get(Account, target_id).deposit(amount)
        if conflicts:
            raise conflicts.pop()

    def close_day(work: IUnitOfWork):
        work.get(Account, 1).deposit(5)
        bank.app.execute(transfer, 1, 2, 3)

    bank.app.execute(close_day)

    assert bank.stored() == ([2, 3], 3)


def test_the_number_of_values_decides_what_is_injected(execute, work_class):
    def price(fees: Fees, rebate=0, *extras, work: work_class):
        return fees.cents, rebate, extras

    assert execute(price) == (1, 0, ())
    assert execute(price, Money(2)) == (2, 0, ())
    assert execute(price, Money(2), 3, 4, 5, 6, attempts=1) == (2, 3, (4, 5, 6))
    assert execute(price) == (1, 0, ())


@pytest.mark.parametrize("has_tester", [False, True])
def test_released_calls_keep_working(  # noqa: C901  # one function for each form
    *, bank, execute, work_class, outbox_tester, has_tester, caplog
):
    bank.container.register(str, instance="key")
    cents = 1
    if has_tester:
        cents = 9
        outbox_tester(bank.app).override(Fees, Money(cents))

    def positional(value, work: work_class, fees: Fees):
        return value, fees.cents

    def positional_only(value, fees: Fees, work: work_class, /):
        return value, fees.cents

    def keyword_only(value=5, *, work: work_class, fees: Fees):
        return value, fees.cents

    def variadic(*values, fees: Fees, **keywords):
        return *values, *keywords, fees.cents

    def own_attempts(value, attempts=cents):
        return value, attempts

    def plain_service(value: "Undefined", key: str):  # noqa: F821
        return value, key == "key" and cents

    def service_first(value: Fees, fees: Fees):
        return value, fees.cents

    def work_first(value: work_class, fees: Fees):
        return value, fees.cents

    def session_first(value: orm.Session, work: work_class):
        return value, cents

    class Teller:
        def __call__(self, value, fees: Fees):
            return value, fees.cents

    functions = [
        *(positional, positional_only, keyword_only, variadic, own_attempts, plain_service),
        *(service_first, work_first, session_first, Teller(), Teller().__call__),
        functools.partial(Teller.__call__, None),
        functools.partial(own_attempts, attempts=cents),
        lambda value: (value, cents),
    ]
    for function in functions:
        for value in (None, (), (1, 2), {"attempts": 1}, orm.Session()):
            assert execute(function, value) == (value, cents)
        if function is not own_attempts:  # that call is ambiguous, and rejected
            assert execute(function, 7, attempts=2) == (7, cents)
    assert not caplog.text


def test_a_wrong_call_is_shown_the_right_one(execute, work_class):
    def pay(order_id: int, note: str | None, work: work_class, fees: Fees): ...
    def untyped(order_id, note, work: work_class): ...
    def swapped(work: work_class, order_id: int): ...
    def late(order_id: int, work: work_class, note: str): ...
    def close_day(work: work_class):
        return work.session

    calls = [
        *((pay, count, "call app.execute(pay, order_id, note)") for count in (0, 1, 3, 5)),
        (untyped, 1, "call app.execute(untyped, order_id, note)"),
        (swapped, 1, "swapped(order_id, work), and call app.execute(swapped, order_id)"),
        (late, 2, "late(order_id, note, work), and call app.execute(late, order_id, note)"),
        (close_day, 1, "got 1 value: call app.execute(close_day)"),
    ]
    for function, count, fix in calls:
        with pytest.raises(TypeError) as raised:
            execute(function, *[None] * count)
        assert str(raised.value).endswith(fix)
    with pytest.raises(TypeError, match=r"got note=: call app.execute\(pay, order_id, note\)"):
        execute(pay, 1, note="")
    with pytest.raises(TypeError, match="pass its id"):
        execute(pay, 1, Account())
    with pytest.raises(AttributeError):
        execute(lambda value: value.missing, 1)


def test_the_suggested_signature_is_valid_and_takes_every_value(execute, work_class):
    def named(order_id: int, work: work_class, *, count: int): ...
    def priced(order_id: int, *, fees: Fees, amount: Money): ...
    def optional(order_id: int, work: work_class, count=3): ...

    with pytest.raises(TypeError, match=r"named\(order_id, count, work\)"):
        execute(named, 1, count=5)
    with pytest.raises(TypeError, match=r"named\(order_id, count, work\)"):
        execute(named, 1, 5)
    with pytest.raises(TypeError, match=r"priced\(order_id, amount, fees\)"):
        execute(priced, 1, amount=Money(5))
    with pytest.raises(TypeError, match=r"optional\(order_id, count=\.\.\., \*, work\)"):
        execute(optional, 1, 5)


def test_a_missing_object_may_be_a_value_or_a_service(execute, work_class):
    def pay(order_id: int, amount: Money, work: work_class): ...

    with pytest.raises(ConfigurationError, match=r"execute\(pay, order_id, amount\).*register"):
        execute(pay, 1)


def test_the_error_of_another_container_shows_the_right_call(url):
    class Scope:
        def get(self, service):
            raise LookupError(service)

    def pay(order_id: int, cents: int): ...

    app = Application.service(
        "bank",
        sa.create_engine(url, poolclass=sa.NullPool),
        metadata=sa.MetaData(),
        container=lambda _: contextlib.nullcontext(Scope()),
    )

    with pytest.raises(LookupError, match=r"execute\(pay, order_id, cents\)"):
        app.execute(pay, 1)


@sync_only
def test_an_omitted_list_is_a_missing_value(execute):
    def with_plugins(order_id: int, plugins: list[Money]): ...
    def with_classes(order_id: int, classes: list[type[Money]], hooks: list[object]): ...
    def tag(order_id: int, tags: list[str]): ...

    execute(with_plugins, 1)
    execute(with_classes, 1)
    execute(tag, 1, [])
    with pytest.raises(TypeError, match=r"got 1 value: call app.execute\(tag, order_id, tags\)"):
        execute(tag, 1)


@sync_only
@pytest.mark.parametrize("attempts", [3, 8])
def test_attempts_is_rejected_if_it_may_be_meant_for_the_function(execute, attempts):
    def lock(user_id, attempts=5):
        return attempts

    def with_service(user_id, attempts: Fees):
        return attempts.cents

    with pytest.raises(TypeError, match=r"has a parameter 'attempts', .* by position"):
        execute(lock, 1, attempts=attempts)
    assert execute(lock, 1) == 5
    assert execute(lock, 1, 2, attempts=attempts) == 2
    assert execute(functools.partial(lock, attempts=2), 1, attempts=attempts) == 2
    assert execute(with_service, 1, attempts=attempts) == 1


def test_another_container_may_provide_an_empty_list(url, caplog):
    def check(order_id: int, blocked_countries: list[str]):
        return blocked_countries

    app = Application.service(
        "bank",
        sa.create_engine(url, poolclass=sa.NullPool),
        metadata=sa.MetaData(),
        container=lambda _: contextlib.nullcontext({list[str]: []}),
    )

    assert app.execute(check, 1) == []
    assert not caplog.records


@sync_only
def test_the_annotation_of_a_single_value_is_not_evaluated(execute):
    def echo(value):
        return value

    echo.__annotations__["value"] = "__import__('only_for_type_checkers').Request"

    assert execute(echo, 1) == 1
