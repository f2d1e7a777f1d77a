"""One composition root delivers an event in memory, and from MariaDB through RocketMQ."""

import re
import secrets

import pytest

from tests.examples.scripts import function_source, run_example
from tests.support import servers
from tests.support.databases import own_database
from tests.support.page import program
from tests.support.script import ROOT

_EXAMPLE = ROOT / "examples" / "composition_root.py"
_PACKED = r"packed order-[0-9a-f]{8}"


def test_the_event_is_delivered_in_memory(tmp_path):
    (packed,) = run_example(_EXAMPLE, "in-memory", folder=tmp_path)

    assert re.fullmatch(_PACKED, packed)


@pytest.mark.service("mariadb", "rocketmq")
def test_the_event_is_delivered_from_mariadb_through_rocketmq(tmp_path):
    topic = f"root-{secrets.token_hex(4)}"
    group = f"{topic}-shop"

    with own_database("mariadb", tmp_path) as url:
        *created, packed = run_example(
            _EXAMPLE,
            "rocketmq",
            folder=tmp_path,
            DATABASE_URL=url,
            ROCKETMQ_NAME_SERVER=servers.rocketmq_name_server(),
            ROCKETMQ_CONSUMER_GROUP=group,
            EVENT_TOPIC_DEFAULT=topic,
        )

    assert created == [f"topic {topic} created"]
    assert re.fullmatch(_PACKED, packed)


@pytest.mark.parametrize("function", ["create_app", "on_rocketmq"])
def test_the_guide_shows_the_root_of_the_example(function):
    guide = program(ROOT / "docs" / "how-to" / "composition-root.md")
    example = _EXAMPLE.read_text(encoding="utf-8")

    assert function_source(function, guide) == function_source(function, example)
