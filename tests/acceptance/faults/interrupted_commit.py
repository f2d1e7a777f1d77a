"""An exception at every traced line of a commit, followed by reuse of the connection.

A task runner's time limit raises wherever the program happens to be. Each run pays one order and
is interrupted at one line of this library or SQLAlchemy. The next request then commits on the same
pool. The order must be paid with exactly one event, or unpaid without any.

Drivers are not traced: an exception between their lines can leave their own locks held. Each
database gets a child process, because an interruption can also damage process-wide state.
"""

import collections
import contextlib
import gc
import itertools
import json
import logging
import subprocess
import sys
import warnings
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitOfWork
from tests.acceptance.faults.stage import DATABASES
from tests.support.sqlalchemy.models import Order, OrderPaid, order_table
from tests.support.sqlalchemy.shop import shop_on, sqlite_shop

_TRACED = ("pragmatic_ddd", "sqlalchemy")
_QUICK_STEP = 23
# In every sample: an exception in these functions leaves the transaction open in the pool.
_CRITICAL = ("_commit_impl", "do_commit")


class TimeLimitError(Exception):
    """Like Celery's soft time limit: SQLAlchemy keeps the connection."""


class Cancelled(BaseException):
    """Like Ctrl-C or a gevent timeout: SQLAlchemy may discard the connection."""


def run(*, quick, folder):
    """Return the totals, and the figures of each database under its name."""
    step = _QUICK_STEP if quick else 1
    figures = {name: run_on(name, step=step, folder=folder) for name in DATABASES}
    totals = {
        key: sum(counts[key] for counts in figures.values())
        for key in ("runs", "committed", "lost", "phantoms")
    }
    return totals | figures


def run_on(database, *, step, folder):
    """Interrupt each way to commit at every ``step``-th line."""
    command = [sys.executable, "-m", __name__, database, str(step), str(folder)]
    return json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[3], timeout=3600))


class _Interruption:
    """Records the lines that run, and raises the first time that ``target`` is reached."""

    def __init__(self, target=None, error=TimeLimitError):
        self.target, self.error = target, error
        self.lines = {}

    def call(self, function):
        sys.settrace(self._trace)
        try:
            function()
        finally:
            sys.settrace(None)

    def _trace(self, frame, event, _argument):
        module = frame.f_globals.get("__name__", "")
        if not module.startswith(_TRACED):
            return None
        if event == "line":
            # With the stack depth, a line shared by the UPDATE and the INSERT counts twice.
            line = module, frame.f_code.co_name, frame.f_lineno, _depth(frame)
            self.lines[line] = None
            if line == self.target:
                raise self.error
        return self._trace


def _depth(frame):
    depth = 0
    while frame.f_code is not _Interruption.call.__code__:
        depth, frame = depth + 1, frame.f_back
    return depth


def _pay(session, order_id):
    order = session.get_one(Order, order_id)
    order.paid = True
    # Built with a new id at each attempt, so no unique index can hide a second INSERT.
    order.collect_event_later(lambda: OrderPaid(aggregate_id=order_id))


def _session(shop, order_id, interruption):
    with shop.sessions() as session:
        _pay(session, order_id)
        interruption.call(session.commit)


def _unit_of_work(shop, order_id, interruption):
    with SqlAlchemyUnitOfWork(shop.sessions()) as work:
        _pay(work.session, order_id)
        interruption.call(work.commit)


def _commit_again(shop, order_id, interruption):
    with shop.sessions() as session:
        _pay(session, order_id)
        with contextlib.suppress(TimeLimitError):
            interruption.call(session.commit)
        session.commit()


def _open_savepoint(shop, order_id, interruption):
    with shop.sessions() as session:
        session.begin_nested()
        _pay(session, order_id)
        interruption.call(session.commit)


def _outer_connection(shop, order_id, interruption):
    with shop.engine.begin() as connection, shop.sessions(bind=connection) as session:
        _pay(session, order_id)
        with contextlib.suppress(TimeLimitError):
            interruption.call(session.commit)


_WAYS = (
    (_session, TimeLimitError),
    (_session, Cancelled),
    (_unit_of_work, TimeLimitError),
    (_commit_again, TimeLimitError),
    (_open_savepoint, TimeLimitError),
    (_outer_connection, TimeLimitError),
)


def _measure(shop, step):
    opened, interrupted, numbers = [], {}, itertools.count()
    sa.event.listen(shop.engine, "connect", lambda connection, _: opened.append(connection))
    shop.engine.dispose()

    def attempt(way, interruption):
        order_id = f"o{next(numbers)}"
        with shop.engine.begin() as connection:
            connection.execute(order_table.insert(), {"id": order_id, "paid": False, "version": 1})
        # SQLAlchemy may replace the interruption with an error about its own state.
        with contextlib.suppress(Exception, Cancelled):
            way(shop, order_id, interruption)
        _reuse_connection(shop.engine, opened)
        if interruption.target in interruption.lines:
            interrupted[order_id] = f"{way.__name__}: {interruption.target}"
        return list(interruption.lines)

    for offset, (way, error) in enumerate(_WAYS):
        attempt(way, _Interruption())  # fills the caches
        gc.freeze()
        for number, line in enumerate(attempt(way, _Interruption()), start=offset):
            is_critical = (way, error) == _WAYS[0] and line[1] in _CRITICAL
            if is_critical or number % step == 0:
                attempt(way, _Interruption(line, error))

    paid = {order_id: is_paid for order_id, (is_paid, _) in shop.orders().items()}
    events = collections.Counter(order_id for _, order_id, *_ in shop.places())
    return {
        "runs": len(interrupted),
        "committed": sum(paid[order_id] for order_id in interrupted),
        "lost": sum(events[order_id] < paid[order_id] for order_id in paid),
        "phantoms": sum(events[order_id] > paid[order_id] for order_id in paid),
        "failed_at": [
            line for order_id, line in interrupted.items() if events[order_id] != paid[order_id]
        ],
    }


def _reuse_connection(engine, opened):
    """Commit whatever is still open on the pooled connection, as its next user would."""
    if engine.pool.checkedout():
        gc.collect()
    if engine.pool.checkedout() or engine.pool.checkedin() != 1:
        # The interruption has left the connection outside the pool: release its locks.
        engine.dispose()
        while opened:
            with contextlib.suppress(engine.dialect.loaded_dbapi.Error):
                opened.pop().close()
    with contextlib.closing(engine.raw_connection()) as connection:
        connection.commit()


def _main(database, step, folder):
    # SQLAlchemy reports many of the interruptions through these.
    logging.disable()
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda _: None
    with sqlite_shop(Path(folder)) if database == "sqlite" else shop_on(database) as shop:
        print(json.dumps(_measure(shop, int(step))))


if __name__ == "__main__":
    _main(*sys.argv[1:])
