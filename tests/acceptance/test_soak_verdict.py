"""The soak notices a wrong effect, and a value that keeps growing."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Application
from tests.acceptance.soak import effects, growth, shop
from tests.acceptance.soak.verdict import problems, unexpected_warnings


@pytest.mark.parametrize(
    ("applied", "faults"),
    [
        ([1, 2, 3], {}),
        ([1, 3], {"lost": 1}),
        ([1, 2, 2, 3], {"applied_twice": 1}),
        ([3, 1, 2], {"overtaken": 2}),
        ([1, 2, 3, 4], {"unexpected": 1}),
    ],
)
def test_the_effects_on_a_key_are_compared_with_its_events(applied, faults):
    assert +effects.compare(applied, [1, 2, 3]) == faults


def test_each_business_row_needs_its_effects_and_each_effect_its_row():
    engine = sa.create_engine("sqlite://")
    shop.Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.execute(sa.insert(shop.Account).values(id="charged", charges=1))
        session.execute(sa.insert(shop.Order).values(id="unpaid", placed_at=0))
        session.execute(sa.insert(shop.Order).values(id="paid", placed_at=0, paid_at=2))
        session.add(shop.Mail(id=1))
        session.add(shop.Effect(subscriber="checkouts", key="paid", number=1))
        session.add(shop.Effect(subscriber="reminders", key="paid", number=1))
        session.add(shop.Effect(subscriber="mail", key="2", number=1))
        session.add(shop.Effect(subscriber="sweeps", key="", number=7))
        session.add(shop.Effect(subscriber="sweeps", key="", number=9))

        faults = effects.count_faults(session)
    engine.dispose()

    assert faults == {"lost": 6, "applied_twice": 0, "overtaken": 0, "unexpected": 2}


@pytest.mark.parametrize(
    ("quantity", "value_at", "is_growing"),
    [
        ("Rows", lambda minute: 900 * minute, True),
        ("Rows", lambda minute: 900 * min(minute, 61), False),
        ("Memory, MiB", lambda minute: 100 + minute / 10, True),
        ("Memory, MiB", lambda minute: 100 + min(minute, 20), False),
        ("Threads", lambda minute: 20 + minute // 10, True),
        ("Threads", lambda minute: 60 if minute == 90 else 20, False),
    ],
)
def test_only_lasting_growth_is_reported(quantity, value_at, is_growing):
    nothing = {name: {} for name in growth.LIMITS}
    samples = [
        {"minute": minute, "values": nothing | {quantity: {"worker": value_at(minute)}}}
        for minute in range(91)
    ]

    assert any(growth.growing(samples)) == is_growing


def test_every_table_of_the_library_but_the_archive_and_the_sagas_is_watched():
    metadata = sa.MetaData()
    engine = sa.create_engine("sqlite://")
    Application.service("shop", engine, metadata=metadata, routers=[shop.router], archive=True)

    unwatched = [name for name in metadata.tables if not growth.is_bounded(name)]
    assert unwatched == [growth.ARCHIVE, "durable_saga"]


@pytest.mark.parametrize(
    ("change", "is_problem"),
    [
        ({"requests": {"200": 500, "500": 1}}, True),
        ({"requests": {"200": 500, "ReadError": 1}}, False),
        ({"cron_ticks": 0}, True),
        ({"unexpected_warnings": ["a line"]}, True),
    ],
)
def test_an_error_status_a_missing_tick_or_a_warning_fails_the_run(change, is_problem):
    report = dict.fromkeys(effects.FAULTS, 0) | {
        "minutes": 1,
        "events": 600,
        "cron_ticks": 1,
        "unexpected_warnings": [],
        "exit_codes": {},
        "requests": {"200": 500},
    }

    assert any(problems(report | change)) == is_problem


def test_only_warnings_about_injected_failures_are_expected():
    retry = "12:00:00 WARNING processing: subscriber 'mail' failed and will retry in 1.0 s"
    expected = ["12:00:00 INFO process: started", f"{retry}: RuntimeError: the partner has refused"]
    unexpected = [
        f"{retry}: KeyError: 7",
        "12:00:00 ERROR relay: the round has failed",
        "ERROR:    Exception in ASGI application",
        "shop.py:7: SAWarning: a connection was not returned",
    ]

    assert unexpected_warnings("\n".join(expected + unexpected)) == unexpected
