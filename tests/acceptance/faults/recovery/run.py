"""One run: it keeps a worker supplied with events, and measures how it recovers from faults."""

import os
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import sqlalchemy as sa

import pragmatic_ddd_cli
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.supervisor import Supervisor
from tests.acceptance.faults.durable.verdict import Call, Entry, judge
from tests.acceptance.faults.neighbours.trace import Trace
from tests.acceptance.faults.recovery import service
from tests.acceptance.faults.recovery.concurrency import sustained_concurrency
from tests.acceptance.faults.recovery.liveness import LivenessProbe

_PATIENCE_SECONDS = 120
_RECOVERY_SECONDS = 30
# Each order has one call at a time, and some may be waiting for a retry.
_ORDERS = 2 * service.CONCURRENCY
_BACKLOG = 2 * _ORDERS


class Run(Supervisor):
    """The state of a run. Its worker is never restarted."""

    def __init__(self, engine: sa.Engine, folder: Path) -> None:
        super().__init__(engine, folder, _PATIENCE_SECONDS)
        self._trace_file = folder / "calls.jsonl"
        self._trace = Trace(self._trace_file)
        self._figures: dict[str, float] = {}
        self._expected: set[Call] = set()
        self._probe: LivenessProbe | None = None
        self._app = service.create_application(engine, self._trace)
        shop.Base.metadata.create_all(engine)
        with self._app.session() as session, session.begin():
            session.add_all(shop.Order(id=number) for number in range(_ORDERS))

    def close(self) -> None:
        super().close()
        self._app.store.close()

    def start(self, url: sa.URL) -> None:
        """Start the worker, and wait until it has reached its concurrency."""
        log = self.folder / "workers.log"
        log.touch()

        def find_port() -> re.Match[str] | None:
            return re.search(r"serving health checks on \S+ port (\d+)\n", log.read_text())

        self.fork(lambda: self._run_command(url))
        self.wait(find_port, "the worker to start")
        self._probe = LivenessProbe(int(find_port()[1]))
        self._figures["before"] = self._wait_for_concurrency(self.patience)
        if self._figures["before"] < service.CONCURRENCY:
            raise TimeoutError(
                f"waited {self.patience:g} s for {service.CONCURRENCY} calls at once"
            )

    def go_through(self, name: str, fault: Callable[[], None]) -> None:
        """Inject the fault, and check that the worker returns to its earlier concurrency."""
        self._write()  # so that the relay has work too
        print(f"{time.strftime('%X')} {name} begins", flush=True)
        fault()
        print(f"{time.strftime('%X')} {name} is over", flush=True)
        ended_at = time.monotonic()
        concurrency = self._wait_for_concurrency(_RECOVERY_SECONDS)
        self._figures[f"after_{name}"] = concurrency
        self._figures[f"{name}_s"] = round(time.monotonic() - ended_at, 1)
        if concurrency < self._figures["before"]:
            self.problems.append(
                f"expected {self._figures['before']} calls at once within {_RECOVERY_SECONDS} s "
                f"of the {name}, got {concurrency}"
            )

    def drain(self) -> None:
        self.wait(lambda: self._backlog() <= 0, "the remaining events")

    def finish(self) -> dict[str, Any]:
        """Stop probing, and return the figures."""
        failures = []
        if self._probe is not None:
            self._probe.stop()
            failures = self._probe.failures
        if failures:
            self.problems.append(f"the first failed liveness probe got {failures[0]}")
        rows = self.rows(sa.select(shop.JOURNAL).order_by(shop.JOURNAL.c.id))
        journal = [Entry(Call(row.subscriber, row.order_id, row.step), age=0) for row in rows]
        counts = judge(journal, expected=self._expected, optional=set(), overdue=set())
        return {
            **self._figures,
            "failed_probes": len(failures),
            "events": len(self._expected),
            **{name: counts[name] for name in ("lost", "applied_twice", "overtaken")},
            "problems": self.problems,
        }

    def _wait_for_concurrency(self, seconds: float) -> int:
        """Keep a backlog until new calls sustain the full concurrency; return what they reached."""
        since = time.monotonic()
        while True:
            if self._backlog() < _BACKLOG:
                self._write()
            notes = self._trace.read("start", "end")
            concurrency = sustained_concurrency(notes, since=since, seconds=service.CALL_SECONDS)
            if concurrency >= service.CONCURRENCY or time.monotonic() > since + seconds:
                return concurrency
            time.sleep(0.5)

    def _backlog(self) -> int:
        calls = sa.select(shop.JOURNAL.c.order_id, shop.JOURNAL.c.step).distinct().subquery()
        [(applied,)] = self.rows(sa.select(sa.func.count()).select_from(calls))
        return len(self._expected) - applied

    def _write(self) -> None:
        """Commit the next event of each order."""
        step = len(self._expected) // _ORDERS
        with self._app.session() as session, session.begin():
            for order in session.scalars(sa.select(shop.Order)).all():
                event = shop.Changed(aggregate_id=str(order.id), step=step, raised_at=0)
                order.collect_event(event)
        self._expected |= {Call(service.SUBSCRIBER, order, step) for order in range(_ORDERS)}

    def _run_command(self, url: sa.URL) -> None:
        os.environ["RECOVERY_DATABASE"] = url.render_as_string(hide_password=False)
        os.environ["RECOVERY_TRACE"] = str(self._trace_file)
        app = f"{service.__name__}:create_worker"
        sys.exit(pragmatic_ddd_cli.main(["run", "--app", app, "--health-port", "0"]))
