"""The doctor's checks of Redis."""

import pytest

from tests.services.disposable import disposable
from tests.support.shops.redis import a_client, an_event_manager, url_at

pytestmark = pytest.mark.service("redis")


def test_a_healthy_server_has_no_findings_and_is_not_changed(client, topic, group):
    assert an_event_manager(topic, consumer_group=group).diagnose([topic]) == []
    assert not client.exists(topic, f"{group}-dead-letter")


def test_an_outage_and_a_wrong_password_are_findings(topic, gate):
    with gate.shut():
        (outage,) = an_event_manager(topic, url=url_at(gate.port)).diagnose([topic])
    url = f"redis://restricted:wrong-secret@127.0.0.1:{gate.port}"
    (login,) = an_event_manager(topic, url=url).diagnose([topic])

    assert outage.check == login.check == "broker"
    assert "wrong-secret" not in repr(login)


def test_streams_that_lose_events_are_findings(client, topic, group):
    client.set(f"{group}-dead-letter", "text")
    client.xadd(topic, {"data": "{}"})
    manager = an_event_manager(topic, consumer_group=group, partitions=2, max_length=10)

    wrong_type, unread, trimmed = manager.diagnose([topic])

    assert f"{group}-dead-letter is not a stream" in wrong_type.problem
    assert "not read with redis.partitions = 2" in unread.problem
    assert "redis.max-length" in trimmed.fix


@pytest.mark.slow
def test_weak_server_settings_are_findings(tmp_path):
    with disposable("redis", tmp_path / "own") as own, a_client(own.url) as client:
        client.config_set("appendonly", "no")
        client.config_set("proto-max-bulk-len", "1mb")

        durability, size = an_event_manager("events", url=own.url).diagnose(["events"])

    assert durability.fix.startswith("set appendonly yes")
    assert (size.check, "1048576 bytes" in size.problem) == ("size-limits", True)
