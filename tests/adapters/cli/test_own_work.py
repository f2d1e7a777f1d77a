"""The operator's tools for a service that has a broker, but consumes no topic."""

import datetime as dt
import sys
import types

import pytest

from pragmatic_ddd import Job
from pragmatic_ddd_app import enqueue
from pragmatic_ddd_cli.targets import Target
from tests.adapters.app.shop import FAST_RETRIES, Order, Paid, an_app, database
from tests.adapters.cli.test_commands import cli
from tests.adapters.redis.conftest import client, gate, group, topic
from tests.support.console_visitor import text_of, visitor_of
from tests.support.waiting import eventually

__all__ = ["cli", "client", "gate", "group", "topic"]

pytestmark = [
    pytest.mark.service("redis"),
    pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning"),
]

_PATIENCE = dt.timedelta(seconds=60)


class Mail(Job, name="own-work.mail"):
    pass


@pytest.fixture
def shop(tmp_path, monkeypatch, gate, topic, group):
    settings = FAST_RETRIES | {"redis.partitions": 1}
    with database("sqlite", tmp_path) as engine:
        broker = f"redis://127.0.0.1:{gate.port}"
        app = an_app(
            engine, events=[Paid, Mail], broker=broker, topic=topic, group=group, settings=settings
        )
        shop = types.SimpleNamespace(app=app, handled=[])
        app.subscriber("packing", event_type=Paid)(lambda _: shop.handled.append("packed"))
        app.subscriber("mail", event_type=Mail)(lambda _: shop.handled.append("mailed"))
        monkeypatch.setitem(sys.modules, "own_shop", shop)
        monkeypatch.setenv("PRAGMATIC_DDD_APP", "own_shop:app")
        # Disposing of the running application's engine would orphan a connection that is in use.
        monkeypatch.setattr(Target, "close", lambda _: None)
        yield shop
        app.shutdown()


def pay_and_mail(app):
    with app.session() as session, session.begin():
        session.add(Order(id=1).pay(5))
        return enqueue(session, Mail())


def test_the_missing_consumer_is_not_a_problem(shop, cli, client, topic):
    with shop.app:
        pay_and_mail(shop.app)
        assert shop.app.wait_until_idle(_PATIENCE)
        doctor = cli("doctor --strict --app own_shop:app")
        status = cli("status --check --app own_shop:app")
        failed_page = visitor_of(shop.app).get("/failed")

    assert sorted(shop.handled) == ["mailed", "packed"]
    assert client.xinfo_groups(topic) == []
    assert (doctor.code, status.code, status.err) == (0, 0, "")
    assert "skipped  consumer-lag (no subscriber consumes a topic)" in doctor.out
    assert "on the broker" not in text_of(failed_page)
    assert cli("dead-letters list --app own_shop:app").code == 0


def test_a_resend_repeats_only_the_event_and_only_for_other_services(shop, cli, client, topic):
    with shop.app:
        pay_and_mail(shop.app)
        assert shop.app.wait_until_idle(_PATIENCE)
        resent = cli("resend --since 1h --yes --json --app own_shop:app").json
        assert shop.app.wait_until_idle(_PATIENCE)

    assert resent["changed"] == 1
    assert sorted(shop.handled) == ["mailed", "packed"]
    assert client.xlen(topic) == 2
    assert b"own-work.mail" not in repr(client.xrange(topic)).encode()


def test_a_job_runs_again_during_an_outage_that_status_still_reports(shop, cli, gate):
    app = shop.app
    with gate.shut(), app:
        job_id = pay_and_mail(app)
        eventually(lambda: app.jobs.find(job_id).is_finished and app.operations.status().blocked)
        failing_for = app.operations.status().failing_for
        assert cli(f"run-again {job_id} --yes --app own_shop:app").code == 0
        eventually(lambda: len(shop.handled) == 2)
        status = app.operations.status()

    assert shop.handled == ["mailed", "mailed"]
    assert status.failing_for > failing_for > dt.timedelta()
    assert app.jobs.cancel([job_id], by="ann", reason="late").ignored == {job_id: "finished"}
