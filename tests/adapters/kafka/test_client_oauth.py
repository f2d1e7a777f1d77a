"""SASL/OAUTHBEARER with a token callback."""

import base64
import json
import threading
import time

import pytest

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka import KafkaEventManager
from pragmatic_ddd_kafka.client import oauth_properties
from tests.support.shops.events import OrderPaid, ShopSerializer
from tests.support.shops.kafka import Topics, a_config, eventually, topics_of, unique

OAUTH = {"security_protocol": "sasl_plaintext", "sasl_mechanism": "OAUTHBEARER"}


def a_token(_=None):
    """Return an unsigned JWT that the broker accepts for long and the client soon refreshes."""
    parts = [{"alg": "none"}, {"sub": "test", "exp": time.time() + 600}]
    encoded = [base64.urlsafe_b64encode(json.dumps(part).encode()).decode() for part in parts]
    return ".".join(encoded).replace("=", "") + ".", time.time() + 3


def a_manager(callback, topic="unused", **changes):
    config = a_config(**changes)
    return KafkaEventManager(config, ShopSerializer(), topics_of(topic), oauth_callback=callback)


@pytest.mark.service("kafka")
@pytest.mark.timeout(300)
@pytest.mark.slow
def test_every_client_logs_in_and_a_failed_refresh_is_logged_and_retried(gated, caplog):
    topic, group = unique("events"), unique("shop")
    Topics(gated.url).create(topic, f"{group}-dead-letter")
    outage, failed, recovered, handled = threading.Event(), set(), set(), []

    def fetch(_):
        thread = threading.get_ident()
        if thread in failed:
            recovered.add(thread)
        elif outage.is_set():
            failed.add(thread)
            raise OSError("the token service is down")
        return a_token()

    address = gated.service.server.ports[2].address
    events = a_manager(
        fetch, topic, bootstrap_servers=address, consumer_group=group, check_at_start=True, **OAUTH
    )
    events.register_subscriber("stock", OrderPaid, lambda event: handled.append(event.total))
    with events:
        events.publish(OrderPaid(aggregate_id="order-1", total=1))
        eventually(lambda: 1 in handled)
        outage.set()
        eventually(lambda: len(recovered) == 2)  # the producer and the consumer
        events.publish(OrderPaid(aggregate_id="order-1", total=2))
        eventually(lambda: 2 in handled)

    assert "the token service is down" in caplog.text


@pytest.mark.parametrize(
    ("callback", "settings"),
    [
        (None, OAUTH),
        (a_token, {}),
        (a_token, {**OAUTH, "client_settings": ("sasl.oauthbearer.method=oidc",)}),
    ],
)
def test_a_missing_or_unused_callback_fails_the_start(callback, settings):
    with pytest.raises(ConfigurationError, match="oauth_callback"):
        a_manager(callback, **settings).start()


@pytest.mark.parametrize("result", ["hush", ("hush", 3600), ("hush", 2e12), (b"hush", 4e9)])
def test_an_invalid_result_is_logged_without_the_token(result, caplog):
    fetch = oauth_properties(a_config(**OAUTH), lambda _: result)["oauth_cb"]

    with pytest.raises((TypeError, ValueError)):
        fetch(None)

    assert "expected a" in caplog.text
    assert "hush" not in caplog.text
