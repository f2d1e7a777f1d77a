"""The programs of ``test_writer_eager.py``."""

import os

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from tests.support.sqlalchemy import models
from tests.support.sqlalchemy.shop import Shop


def die_after_the_commit(file):
    shop = Shop(create_sqlite_engine(file))
    models.metadata.create_all(shop.engine)
    sa.event.listen(shop.sessions, "after_commit", lambda _: os.kill(os.getpid(), 9), insert=True)
    print(models.outbox_message.name, models.order_table.name, flush=True)
    with shop.sessions.begin() as session:
        session.add(models.Order.place("o1"))
