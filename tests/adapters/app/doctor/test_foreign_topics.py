"""Which topics a service only reads. ``broker_suites/topic_ownership.py`` tests the advice."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.application.broadcast import BroadcastSubscriber, IntegrationEvent
from pragmatic_ddd_app import Application, JavaFormat
from pragmatic_ddd_app.topic_ownership import foreign_topics


class Paid(DomainEvent, name="shop.paid"):
    pass


class Refunded(IntegrationEvent, name="payments.refunded"):
    pass


class Mail(Job, name="shop.mail"):
    pass


def decode(_):
    return None


def service(folder, subscribers, **options):
    app = Application.service(
        "shop",
        sa.create_engine(f"sqlite:///{folder}/shop.db"),
        metadata=sa.MetaData(),
        events=list(subscribers),
        broker="rocketmq://127.0.0.1:9876",  # never contacted
        topic="shop",
        **options,
    )
    for event, topic in subscribers.items():
        app.subscriber(event.__name__.lower(), event_type=event, topic=topic)(lambda _: None)
    return app


def foreign(app):
    return foreign_topics(app._messaging, app._subscriptions)


@pytest.mark.parametrize(
    ("subscribers", "options", "expected"),
    [
        ({Paid: None}, {}, set()),
        ({Paid: "orders"}, {}, {"orders"}),
        ({Paid: ["shop", "orders"]}, {"roles": "consume"}, {"orders"}),
        ({Paid: "orders"}, {"settings": {"event.topic.shop.paid": "orders"}}, set()),
        ({Paid: None}, {"settings": {"event.topic.subscriber.paid": "addressed"}}, set()),
        ({Mail: None, Paid: "jobs"}, {"settings": {"event.topic.shop.mail": "jobs"}}, set()),
        ({Paid: ["shop-dead-letter", "orders-dead-letter"]}, {}, {"orders-dead-letter"}),
        ({Refunded: "shop"}, {}, {"shop"}),
        ({Refunded: "shop", Paid: None}, {}, set()),
        ({Paid: None}, {"formats": {"shop": decode}}, set()),
        ({Paid: None}, {"formats": {"shop": JavaFormat({"P": Paid})}}, {"shop"}),
        (
            {Paid: None},
            {"formats": {"orders": decode}, "settings": {"event.topic.shop.paid": "orders"}},
            {"orders"},
        ),
        ({Paid: None, Mail: None}, {"formats": {"shop": decode}}, set()),
        (
            {Paid: None},
            {"formats": {"shop": JavaFormat({"P": Paid}, send_to={Paid: ["a"]})}},
            set(),
        ),
    ],
)
def test_a_topic_is_foreign_unless_the_service_writes_it(tmp_path, subscribers, options, expected):
    assert foreign(service(tmp_path, subscribers, **options)) == expected


def test_the_topic_of_its_broadcasts_is_the_services_own(tmp_path):
    app = service(tmp_path, {Paid: None, Refunded: ["announcements", "payments"]})
    announce = BroadcastSubscriber(
        messenger=app.messenger,
        topic="announcements",
        message_type="shop.announcement",
        aggregate_type="order",
        payload=lambda _: {},
    )
    app.subscriber("announce", event_type=Paid)(announce)

    assert foreign(app) == {"payments"}
