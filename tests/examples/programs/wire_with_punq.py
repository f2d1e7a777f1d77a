"""Runs the example's wiring in its own process, because other tests use its class names."""

import datetime as dt

import sqlalchemy as sa

from examples import wire_with_punq as example
from pragmatic_ddd import IEventManager
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.outbox import EagerOutboxPublisher
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, SqlAlchemyUnitsOfWork
from tests.support.costs.proxy import CountingProxy, MysqlParser


def print_round_trips(address):
    url = sa.make_url(address)
    counts = []
    with CountingProxy((url.host, url.port), new_parser=MysqlParser) as proxy:
        engine = sa.create_engine(url.set(host="127.0.0.1", port=proxy.port))
        container = example.create_container(engine, MappingConfigurationSource({}), "in-memory")
        example.create_tables_and_topics(container)
        events = container.resolve(IEventManager)
        with events, container.resolve(EagerOutboxPublisher) as eager:
            for number in range(5):
                before = proxy.counts()["round_trips"]
                with container.resolve(SqlAlchemyUnitsOfWork)() as work:
                    order = example.Order(id=str(number))
                    order.pay()
                    work.add(order)
                    work.commit()
                assert eager.wait_until_idle(dt.timedelta(seconds=20))
                counts.append(proxy.counts()["round_trips"] - before)
        container.resolve(SqlAlchemyOutboxStore).close()
        engine.dispose()
    assert len(events.published) == len(counts)
    print(min(counts))  # the first events also connect
