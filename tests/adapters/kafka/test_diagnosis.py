"""The doctor's checks of Kafka."""

import datetime as dt
import subprocess

import pytest

from tests.services.port import Port
from tests.support import servers
from tests.support.shops.kafka import an_event_manager, as_user, unique

pytestmark = pytest.mark.service("kafka")

MINUTE = dt.timedelta(minutes=1)


def test_healthy_topics_have_no_findings(topic, group):
    assert an_event_manager(topic, consumer_group=group, delay=MINUTE).diagnose([topic]) == []


def test_missing_and_lossy_topics_are_findings(topics):
    topic, group = unique("events"), unique("shop")
    topics.create(topic, cleanup_policy="compact", max_message_bytes="1000")
    topics.create(f"{group}-delay", retention_ms="1000")

    findings = an_event_manager(topic, consumer_group=group, delay=MINUTE).diagnose([topic])

    missing, compacted, size, retention = findings
    assert f"--create --topic {group}-dead-letter" in missing.fix
    assert compacted.fix.endswith(f"--topic {topic} --add-config cleanup.policy=delete")
    assert size.check == "size-limits"
    assert retention.fix.endswith("retention.ms=120000")


def test_a_failed_connection_with_a_client_certificate_names_the_certificate(tmp_path):
    certificate, key = tmp_path / "client.pem", tmp_path / "client.key"
    request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=shop"]
    files = ["-out", certificate, "-keyout", key]
    subprocess.run(["openssl", *request, *files], check=True, capture_output=True)
    with Port.kept() as closed:
        manager = an_event_manager(
            "events",
            bootstrap_servers=closed.address,
            security_protocol="ssl",
            ssl_certificate_file=str(certificate),
            ssl_key_file=str(key),
            send_timeout=dt.timedelta(milliseconds=500),
        )

        (finding,) = manager.diagnose(["events"])

    assert "kafka.ssl-certificate-file" in finding.fix
    assert "expired" in finding.fix
    assert "sasl" not in finding.fix


@pytest.mark.slow
def test_a_wrong_password_is_a_finding():
    user = as_user("restricted", "wrong-secret", at=servers.kafka_sasl_bootstrap())
    manager = an_event_manager("events", send_timeout=dt.timedelta(milliseconds=500), **user)

    (finding,) = manager.diagnose(["events"])

    assert finding.check == "broker"
    assert "wrong-secret" not in repr(finding)
