"""A suite that starts its application once for the module."""

import pytest

from tests.adapters.pytest_plugin.programs.club import app, engine, greeted, join


@pytest.fixture(scope="module", autouse=True)
def client():
    with app:
        yield


@pytest.fixture
def connection():  # it holds SQLite's write lock until after the tester's teardown
    with engine.connect() as connection:
        yield connection


def test_with_the_tester(connection, outbox_tester):
    outbox = outbox_tester(app)
    connection.begin()
    outbox.join(connection)
    join("ann")
    assert greeted == []
    outbox.deliver()
    assert greeted == ["ann"]


def test_without_it():
    join("bob")
    assert app.wait_until_idle()
    assert greeted == ["ann", "bob"]
