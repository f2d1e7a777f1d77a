"""A recorded gap in ``status`` and in the console."""

import asyncio
import json

import httpx
import pytest

from pragmatic_ddd_console import Console
from tests.adapters.app.runtime.positions.commands.steps import read, record_gap
from tests.adapters.app.runtime.positions.commands.test_doctor import user_without_positions
from tests.adapters.app.runtime.positions.shop import execute
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.durable.service import Step, on_every_database, on_postgresql

pytestmark = [of_cli, pytest.mark.service("redis")]


def gaps_in(result):
    problems = json.loads(result.out)["problems"]
    return [problem["problem"] for problem in problems if problem["code"] == "topic-gap"]


@on_every_database
def test_a_gap_fails_the_check_until_it_is_skipped(shop, new_engine, database, call, cli):
    record_gap(shop, new_engine())
    app = shop.consumer(new_engine())
    url = database.url.render_as_string(hide_password=False)

    for result in (
        call("status --check --json", app),
        cli("status --check --json --database", url),
    ):
        (gap,) = gaps_in(result)
        assert result.code == 1
        assert f"1 message of stream {shop.topic} expired unread" in gap
        assert f"`pragmatic-ddd topics seek {shop.topic} --to after-gap`" in gap
        assert "pragmatic-ddd resend" not in gap  # it would get this service's --app

    app.seek(shop.topic, to="after-gap")
    assert call("status --check", app).code == 0


def test_the_printed_command_ends_the_gap_of_a_former_topic(shop, new_engine, call, cli):
    record_gap(shop, new_engine())
    app = shop.consumer(new_engine(), routers=[], events=[Step])
    (line,) = [line for line in call("status", app).out.splitlines() if "has a gap" in line]

    assert cli(line.split("`")[1].removeprefix("pragmatic-ddd "), "--yes").code == 0

    assert gaps_in(call("status --json", app)) == []


def test_the_gap_of_another_group_is_not_the_applications(shop, new_engine, call):
    record_gap(shop, new_engine())

    assert gaps_in(call("status --json", shop.consumer(new_engine(), group="other"))) == []


def test_the_check_passes_on_tables_of_an_earlier_format(database, cli):
    execute(database, "DROP TABLE durable_position")

    result = cli("status --check --database", str(database.url))

    assert result.code == 0
    assert "durable_position" not in result.err


@on_postgresql
def test_only_a_consumer_fails_the_check_without_a_grant(shop, new_engine, database, call):
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    with user_without_positions(database) as url:
        of_consumer = call("status --check", shop.consumer(new_engine(url)))
        of_publisher = call("status --check", shop.consumer(new_engine(url), routers=[]))

    of_consumer.assert_error(1, "durable_position")
    assert "durable_position" not in of_publisher.err + of_publisher.out
    assert "Outbox" in of_publisher.out


def test_the_overview_shows_a_gap(shop, new_engine):
    record_gap(shop, new_engine())
    transport = httpx.ASGITransport(Console(shop.consumer(new_engine()), auth=lambda _: "operator"))

    async def overview():
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            return (await client.get("/")).text

    page = asyncio.run(overview())

    assert f"pragmatic-ddd topics seek {shop.topic} --to after-gap" in page
    assert "excludes those on the broker" in page
