"""The programs of ``test_notifications.py``."""

import multiprocessing
import queue

import sqlalchemy as sa

from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_table
from pragmatic_ddd_sqlalchemy.store import notifications


def notify_from_forked_children(table_name, url):
    notifications.CLOSE_SECONDS = 20
    table = outbox_table(sa.MetaData(), table_name)
    engine = sa.create_engine(url)
    store, wakes = SqlAlchemyOutboxStore(engine, table, notify=True), queue.SimpleQueue()
    with store.listening(lambda: wakes.put(None)):
        wakes.get(), wakes.get()
        for _ in range(2):
            fork = multiprocessing.get_context("fork")
            child = fork.Process(target=lambda: store.store([a_message()]))
            child.start()
            child.join()
            wakes.get(timeout=20)
