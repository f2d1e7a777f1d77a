"""The state that the steps share, and what each does before and after its change."""

import contextlib
import secrets
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from tests.acceptance.e2e.lifecycle import audit, model
from tests.acceptance.e2e.lifecycle.commands import Command
from tests.acceptance.e2e.lifecycle.deployment import Deployment
from tests.acceptance.e2e.lifecycle.traffic import Traffic
from tests.support.brokers.catalogue import broker
from tests.support.databases import own_database

_SHORT_TIMEOUT_SECONDS = 20
_HOUR_SECONDS = 3600


class Scenario:
    """One service with its database and its traffic. Closing ``stack`` removes them.

    Attributes:
        engine: Connects to the service's current database.
        in_flight: The unfinished work at the latest change.
    """

    def __init__(self, stack: contextlib.ExitStack, folder: Path, omitted: Command | None) -> None:
        self._stack = stack
        self._fault_file = folder / "fault"
        self._unpaid: list[int] = []
        self.folder = folder
        self.topic = f"e2e-lifecycle-{secrets.token_hex(6)}"
        self.in_flight: dict[str, int] = {}
        self.engine = self.create_database()
        release = model.Release(database_url=url_of(self.engine), fault_file=str(self._fault_file))
        self.deployment = Deployment(release, folder, omitted)
        self.traffic = Traffic(self._application(model.SERVICE, self.engine, roles=[]))

    def create_database(self) -> sa.Engine:
        engine = sa.create_engine(
            self._stack.enter_context(own_database("postgresql", self.folder))
        )
        self._stack.callback(engine.dispose)
        return engine

    def change_release(self, **changes: object) -> None:
        self.deployment.release = attrs.evolve(self.deployment.release, **changes)

    def move_traffic_upstream(self) -> None:
        """From now on, another service with its own database publishes the events."""
        upstream = self._application(
            "storefront", self.create_database(), broker=broker("rocketmq").url, topic=self.topic
        )
        self.traffic.switch_to(self._stack.enter_context(upstream))

    def accumulate_work(self) -> None:
        """Make the handlers fail, and wait until every kind of work is in flight."""
        self._fault_file.touch()
        traffic = self.traffic
        traffic.commit_faulty_event()
        traffic.change_each_order()
        traffic.pay(traffic.start_checkout(timeout_seconds=_HOUR_SECONDS, outcome="paid"))
        self._unpaid.append(traffic.start_checkout(timeout_seconds=_HOUR_SECONDS, outcome="paid"))
        traffic.start_checkout(timeout_seconds=1, outcome="overdue")
        self.deployment.wait(
            lambda: all(audit.work_in_flight(self.engine).values()), "work to accumulate"
        )

    def start_short_checkout(self, *, outcome: str) -> int:
        """Start a saga whose timeout becomes due during the change, and return its key."""
        key = self.traffic.start_checkout(timeout_seconds=_SHORT_TIMEOUT_SECONDS, outcome=outcome)
        timer = f"durable_timer WHERE aggregate_id = '{key}'"
        self.deployment.wait(lambda: audit.count(self.engine, timer), "the saga to start")
        return key

    def record_work_in_flight(self) -> None:
        self.in_flight = audit.work_in_flight(self.engine)
        self.deployment.problems += [
            f"the change had no {kind} in flight"
            for kind, count in self.in_flight.items()
            if not count
        ]

    def repair(self) -> None:
        """End the fault, replay the dead letter, and pay for the checkouts that wait."""
        self._fault_file.unlink(missing_ok=True)
        ledger = self.deployment.release.ledger_name
        self.deployment.execute("pragmatic-ddd", "replay", "--subscriber", ledger, "--all")
        while self._unpaid:
            self.traffic.pay(self._unpaid.pop())

    def drain(self) -> None:
        def is_drained() -> bool:
            return not any(audit.work_in_flight(self.engine).values()) and not self.judge()["lost"]

        self.deployment.wait(is_drained, "all calls and no unfinished work")

    def judge(self) -> dict[str, int]:
        calls = audit.committed_calls(self.engine)
        return {"calls": len(calls), **audit.violations(calls, self.traffic.expected())}

    def _application(self, name: str, engine: sa.Engine, **arguments: object) -> Application[Any]:
        app = Application.service(
            name, engine, metadata=model.Base.metadata, events=model.EVENTS, **arguments
        )
        self._stack.callback(app.store.close)
        model.Base.metadata.create_all(engine)
        return app


def url_of(engine: sa.Engine, scheme: str | None = None) -> str:
    return engine.url.set(drivername=scheme).render_as_string(hide_password=False)
