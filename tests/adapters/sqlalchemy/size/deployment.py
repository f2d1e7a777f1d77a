"""A database of a given size, and the operations whose reads are counted on it."""

import contextlib
import datetime as dt
import io
import threading

import pytest
import sqlalchemy as sa

from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy import outbox_table
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore
from tests.adapters.sqlalchemy.size import rows, service
from tests.adapters.sqlalchemy.size.service import WEEK, Base, enqueue_receipt, opened_app, pay
from tests.support.console_visitor import text_of, visitor_of
from tests.support.waiting import eventually

_LONGEST_AGE = WEEK - dt.timedelta(days=1)
_EXPIRED_AGE = WEEK + dt.timedelta(days=1)
_ROWS_OF_A_LARGE_TABLE = 100_000
_EXPIRED_ROWS = 50
_IDLE_TRANSACTIONS = 30
_DEADLINE_SECONDS = 120


class Deployment:
    """The same unfinished work at every size, and a number of finished rows in each table."""

    def __init__(self, engine, counter, finished, *, largest_size):
        self._engine = engine
        self._counter = counter
        now = dt.datetime.now(dt.UTC)
        middle = finished // 24 * 12 + 1  # not one of the busy order's
        self._ids = {
            "sent": f"sent-{middle}",
            "order": f"sent-order-{middle - 1}",
            "expired_since": (now - _EXPIRED_AGE - dt.timedelta(hours=1)).isoformat(),
            "expired_until": (now - WEEK).isoformat(),
        }
        self._run_the_service()
        with engine.begin() as connection:
            if engine.name == "postgresql" and largest_size < _ROWS_OF_A_LARGE_TABLE:
                # The planner rightly scans a few hundred pages for a long list of keys.
                connection.exec_driver_sql("ALTER TABLE durable_delivery SET (fillfactor = 20)")
            # Events have arrived at the same rate, so a larger table has older ones.
            rows.add_finished(connection, "sent", finished, interval=_LONGEST_AGE / largest_size)
            rows.add_archived(connection, finished)
            rows.add_completed_sagas(connection, finished)
            rows.add_dead_letters(connection, 3)
        rows.update_statistics(engine)

    def _run_the_service(self):
        with opened_app() as app:
            Base.metadata.create_all(app.engine)
            app.subscriber("retired", event_type=service.OrderShipped)(lambda event: None)
            with app:
                app.execute(pay, "order-1", "teapot")
                for number in (1, 2, 3):
                    app.execute(pay, f"broken-{number}", "broken")
                self._ids["finished_job"] = app.execute(enqueue_receipt, None)
                for number in (1, 2, 3, 4, 5):
                    self._ids[f"scheduled_{number}"] = app.execute(enqueue_receipt, WEEK)
                app.wait_until_idle()
        with self._engine.begin() as connection:
            subscriptions = Base.metadata.tables["durable_subscription"]
            retired = subscriptions.update().where(subscriptions.c.subscriber == "retired")
            connection.execute(retired.values(served_at=dt.datetime.now(dt.UTC) - WEEK))

    def add_expired(self, prefix):
        with self._engine.begin() as connection:
            rows.add_finished(connection, prefix, _EXPIRED_ROWS, newest_age=_EXPIRED_AGE)

    def add_waiting(self, prefix, count):
        with self._engine.begin() as connection:
            rows.add_waiting(connection, prefix, count)
        rows.update_statistics(self._engine)

    def add_unsent(self, count):
        with self._engine.begin() as connection:
            rows.add_unsent(connection, count)
        rows.update_statistics(self._engine)

    def add_aggregate_index(self):
        outbox = outbox_table(sa.MetaData(), aggregate_index=True)
        [index] = [index for index in outbox.indexes if index.name == "outbox_message_aggregate"]
        index.create(self._engine)

    def reads_of(self, operations):
        """Run commands and open pages, and return the reads of each."""
        reads = {}
        with opened_app() as app:
            visitor = visitor_of(app)
            for operation in operations:
                text = operation.format_map(self._ids)
                with self._counting(reads, operation):
                    if text.startswith(("GET ", "POST ")):
                        _visit(visitor, *text.split())
                    else:
                        _run_command(text)
        return reads

    def reads_of_events(self):
        """Return the reads of commits, sends and handlers, on the relay's and the eager path."""
        reads = {}
        with opened_app(roles=[]) as writer, self._counting(reads, "a commit"):
            writer.execute(pay, rows.BUSY_ORDER, "teapot")
        with opened_app() as app, contextlib.ExitStack() as running:
            with self._counting(reads, "a start, the relay's send and the handlers"):
                running.enter_context(_started(app))
                app.wait_until_idle()
            with self._counting(reads, "commits, the eager sends and the handlers"):
                for _ in range(8):  # a driver prepares a statement that it has run five times
                    app.execute(pay, rows.BUSY_ORDER, "teapot")
                    app.wait_until_idle()
        return reads

    def reads_of_an_idle_period(self):
        """The period is a number of transactions, which does not depend on the load."""
        reads = {}
        settings = {"outbox.poll-interval": "50ms", "durable.poll-interval": "50ms"}
        with opened_app(settings=settings) as app, _started(app):
            end = self._counter.transactions + _IDLE_TRANSACTIONS
            with self._counting(reads, "an idle period"):
                eventually(lambda: self._counter.transactions >= end, seconds=_DEADLINE_SECONDS)
        return reads

    def reads_of_a_purge(self):
        self.add_expired("purged")
        reads = {}
        with opened_app() as app:
            with self._counting(reads, "a start that purges"), _started(app):
                pass
            assert app.jobs.find("purged-1") is None
        return reads

    def reads_of_a_start_without_counts(self):
        """Leave out the count of the backlog for the metrics, which has to read it."""
        with opened_app() as app, pytest.MonkeyPatch.context() as patch:
            patch.setattr(SqlAlchemyDeliveryStore, "backlogs", lambda _: [])
            before = self._counter.total()
            with _started(app):
                pass
        return self._counter.total() - before

    @contextlib.contextmanager
    def _counting(self, reads, name):
        before = self._counter.total()
        yield
        reads[name] = self._counter.total() - before


@contextlib.contextmanager
def _returned(owner, method_name):
    """Wait on exit until a background thread has returned from a method."""
    method = getattr(owner, method_name)
    has_returned = threading.Event()

    def observed(*arguments, **keywords):
        result = method(*arguments, **keywords)
        has_returned.set()
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method_name, observed)
        yield
        assert has_returned.wait(_DEADLINE_SECONDS), f"{method_name} has not returned"


@contextlib.contextmanager
def _started(app):
    """Start an application, and wait for the first round of its background work."""
    with contextlib.ExitStack() as running:
        with (
            _returned(SqlAlchemyDeliveryStore, "purge"),
            _returned(SqlAlchemyOutboxStore, "purge"),
        ):
            running.enter_context(app)
        yield


def _visit(visitor, method, url):
    page = visitor.get(url)
    assert page.status_code == 200, f"{url}: {text_of(page)}"
    if method == "POST":
        result = visitor.submit(page, reason="test")
        assert result.status_code == 200, f"{url}: {text_of(result)}"


def _run_command(text):
    factory = "create_app_without_read_model" if text == "doctor" else "create_app"
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = main([*text.split(), "--app", f"{service.__name__}:{factory}"])
    # Doctor finds the dead letters, and that the read model is missing from the code.
    is_success = code == 0 or (text == "doctor" and code == 1)
    assert is_success, f"{text}: {output.getvalue()}"
    assert "could not be completed" not in output.getvalue()
