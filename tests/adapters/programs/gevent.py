"""Programs that import the library before or after gevent patches the standard library."""

import importlib

from gevent import monkey


def serve_locally(manager):
    monkey.patch_all()
    _serve(*_local(manager))


def serve_on_broker(broker, topic, group):
    monkey.patch_all()
    _serve(*_on_broker(broker, topic, group))


def start_kafka():
    monkey.patch_all()
    events, _ = _on_broker("kafka", "unused", None)
    events.start()


def patch_late_and_start_rabbitmq():
    events, _ = _on_broker("rabbitmq", "unused", None)
    monkey.patch_all()
    events.start()


def patch_late_and_serve():
    events, event_type = _local("InMemoryEventManager")
    monkey.patch_all()
    _serve(events, event_type)


def _local(manager):
    import pragmatic_ddd_local
    from tests.support.shops.events import OrderPaid
    from tests.support.shops.rabbitmq import a_serializer

    return getattr(pragmatic_ddd_local, manager)(serializer=a_serializer()), OrderPaid


def _on_broker(broker, topic, group):
    shop = importlib.import_module(f"tests.support.shops.{broker}")
    return shop.an_event_manager(topic, consumer_group=group), shop.OrderPaid


def _serve(events, event_type):
    import collections
    import datetime as dt
    import os

    import gevent
    import sqlalchemy as sa
    from sqlalchemy import orm

    from pragmatic_ddd.application.outbox import (
        EagerOutboxPublisher,
        EventEncoding,
        OutboxRelay,
        OutboxRelayConfig,
    )
    from pragmatic_ddd_sqlalchemy import (
        SqlAlchemyOutbox,
        SqlAlchemyOutboxStore,
        create_sqlite_engine,
        metadata,
    )

    url = sa.make_url(os.environ["DATABASE"])
    is_sqlite = url.get_backend_name() == "sqlite"
    engine = create_sqlite_engine(url.database) if is_sqlite else sa.create_engine(url)
    metadata.create_all(engine)
    store = SqlAlchemyOutboxStore(engine)
    handled = collections.defaultdict(dict)

    def handle(event):
        gevent.sleep(0.001)
        handled[event.aggregate_id][event.total] = None

    def serve(eager, totals):
        encoding = EventEncoding(serializer=events.serializer)
        outbox = SqlAlchemyOutbox(store=store, encoding=encoding, eager=eager)
        sessions = orm.sessionmaker(engine)
        outbox.attach(sessions)

        def request(order):
            for total in totals:
                with sessions.begin() as session:
                    event = event_type(aggregate_id=order, total=total)
                    outbox.recorder(session).record("shop.order", order, event)
                gevent.sleep(0.001)

        gevent.joinall([gevent.spawn(request, order) for order in "abcd"], raise_error=True)
        while not all(totals[-1] in handled[order] for order in "abcd"):
            gevent.sleep(0.01)

    events.register_subscriber("stock", event_type, handle)
    config = OutboxRelayConfig(poll_interval=dt.timedelta(milliseconds=50))
    with events, OutboxRelay(store=store, publisher=events, config=config) as relay:
        serve(None, range(5))
        eager = EagerOutboxPublisher(store=store, publisher=events, wake_relay=relay.wake)
        serve(eager, range(5, 10))
        eager.shutdown()
    print([list(totals) for totals in handled.values()])
