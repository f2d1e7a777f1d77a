"""A suite whose commits lose an attribute."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.adapters.pytest_plugin.shop import EVENTS, Base, Order


@pytest.fixture
def app(outbox_tester):
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    app = Application.service("shop", engine, metadata=Base.metadata, events=EVENTS)
    Base.metadata.create_all(engine)
    outbox_tester(app, check_stored=True)
    yield app
    engine.dispose()


def store_a_note(app, note):
    with contextlib.suppress(BaseException), app.session() as session, session.begin():
        order = Order(id="o-1")
        order.note = note
        session.add(order)


def test_in_the_test(app):
    store_a_note(app, "in the test")


def test_in_the_teardown(app, request):
    request.addfinalizer(lambda: store_a_note(app, "in the teardown"))
