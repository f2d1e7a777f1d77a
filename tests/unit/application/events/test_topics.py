import pytest

from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import ConfigurationError


class OrderPaid(DomainEvent, name="shop.order.paid"):
    pass


class OrderShipped(DomainEvent, name="shop.order.shipped"):
    pass


def a_resolver(**topics: str) -> ConfigurableTopicResolver:
    settings = {f"event.topic.{key.replace('__', '.')}": topic for key, topic in topics.items()}
    return ConfigurableTopicResolver(MappingConfigurationSource(settings))


def test_the_most_specific_topic_wins() -> None:
    resolver = a_resolver(
        default="everything", shop__order__paid="payments", subscriber__mail="mails"
    )

    assert resolver.resolve("shop.order.paid", subscriber="mail") == "mails"
    assert resolver.resolve("shop.order.paid", subscriber="stock") == "payments"
    assert resolver.resolve("shop.order.paid") == "payments"
    assert resolver.resolve("shop.order.shipped") == "everything"


def test_without_a_topic_and_a_default_there_is_an_error() -> None:
    resolver = a_resolver(shop__order__paid="payments")

    assert resolver.resolve("shop.order.paid") == "payments"
    with pytest.raises(ConfigurationError, match=r"shop\.order\.shipped.*event\.topic\.default"):
        resolver.resolve("shop.order.shipped")


@pytest.mark.parametrize("topic", ["", "two words", "umläut", "tab\t", "x" * 250])
def test_an_invalid_topic_is_rejected(topic: str) -> None:
    with pytest.raises(ConfigurationError, match=r"event\.topic\.default"):
        a_resolver(default=topic).resolve("shop.order.paid")


def test_a_topic_that_breaks_a_broker_rule_is_rejected_with_the_reason() -> None:
    def without_dots(topic: str) -> None:
        if "." in topic:
            raise ValueError("no dots")

    settings = {"event.topic.default": "shop.events", "event.topic.shop.order.paid": "paid"}
    resolver = ConfigurableTopicResolver(
        MappingConfigurationSource(settings), broker_rule=without_dots
    )

    assert resolver.resolve("shop.order.paid") == "paid"
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=r"event\.topic\.default.*no dots"):
            resolver.check([OrderPaid, OrderShipped])


def test_check_reports_all_invalid_topics() -> None:
    resolver = a_resolver(shop__order__paid="two words")

    with pytest.raises(ConfigurationError) as refusal:
        resolver.check([OrderPaid, OrderShipped])

    assert len(refusal.value.problems) == 2
    a_resolver(default="all").check([OrderPaid, OrderShipped])


def test_a_resolved_topic_is_cached() -> None:
    settings = {"event.topic.default": "first"}
    resolver = ConfigurableTopicResolver(MappingConfigurationSource(settings))
    assert resolver.resolve("shop.order.paid") == "first"

    settings["event.topic.default"] = "second"

    assert resolver.resolve("shop.order.paid") == "first"


def test_a_non_string_topic_is_rejected() -> None:
    topics = ConfigurableTopicResolver(MappingConfigurationSource({"event.topic.default": 5}))

    with pytest.raises(ConfigurationError, match=r"^event\.topic\.default = 5: a topic must be"):
        topics.resolve("shop.order.paid")


def test_a_misspelt_default_topic_is_reported(caplog):
    settings = {"event.topic.default": "a", "event.topic.defualt": "b"}

    ConfigurableTopicResolver(MappingConfigurationSource(settings)).check([])

    [message] = caplog.messages
    assert "event.topic.defualt is ignored; the nearest valid key is event.topic.default" in message


def checked(settings):
    source = MappingConfigurationSource({"event.topic.default": "all", **settings})
    ConfigurableTopicResolver(source).check([OrderPaid])


@pytest.mark.parametrize(
    ("key", "replacement"),
    [
        ("event.topic.event.OrderPaid", "event.topic.shop.order.paid"),
        ("event.topic.event.shop.order.paid", "event.topic.shop.order.paid"),
        ("event.topic.event.OrderPaidEvent", "event.topic.<event name>"),
        ("event.topic.subscriber.OrderPaid#sms", "event.topic.subscriber.sms"),
        ("event.topic.subscriber.shop.order.paid#sms", "event.topic.subscriber.sms"),
    ],
)
def test_a_java_topic_key_is_reported_once_with_its_replacement(key, replacement, caplog):
    checked({key: "payments"})

    [message] = caplog.messages
    assert f"setting {key} is ignored" in message
    assert message.endswith(f"set {replacement}")


def test_a_java_topic_key_in_the_environment_is_reported(monkeypatch, caplog):
    monkeypatch.setenv("SHOP_EVENT_TOPIC_DEFAULT", "all")
    monkeypatch.setenv("SHOP_EVENT_TOPIC_EVENT_ORDERPAID", "payments")

    ConfigurableTopicResolver(EnvironmentConfigurationSource("SHOP_")).check([OrderPaid])

    [message] = caplog.messages
    assert "SHOP_EVENT_TOPIC_EVENT_ORDERPAID is ignored" in message


@pytest.mark.parametrize(
    "settings",
    [
        {"event.topic.event.OrderPaid": "paid", "event.topic.shop.order.paid": "paid"},
        {"event.topic.event.OrderPaidEvent": "paid", "event.topic.shop.order.paid": "paid"},
        {"event.topic.subscriber.OrderPaid#sms": "sms", "event.topic.subscriber.sms": "sms"},
        {"event.topic.event.cancelled": "an-event-of-another-service"},
        {"event.topic.subscriber.worker#2": "a-subscriber-with-an-unusual-name"},
    ],
)
def test_a_key_that_is_valid_or_has_its_replacement_is_not_reported(settings, caplog):
    checked(settings)

    assert caplog.messages == []
