"""A worker that records which events its release has stored and handled.

This file also runs as a script on an export of 1.0.0rc2, so it may only import what that has.
"""

import json
import sys
from collections.abc import Iterable
from pathlib import Path

import attrs
import sqlalchemy as sa

import pragmatic_ddd
import pragmatic_ddd_app
import pragmatic_ddd_sqlalchemy
from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.acceptance.faults.durable.worker import Worker, _wrap


def run_traced(worker: Worker, release: str) -> None:
    """Run until SIGTERM. After each commit, append the event ids to ``<action>-<release>``."""

    def record(action: str, event_ids: Iterable[object]) -> None:
        with (worker.folder / f"{action}-{release}").open("a") as file:
            file.write("".join(f"{event_id}\n" for event_id in event_ids))

    def after_store(_result, events) -> None:
        record("stored", [event.message.message_id for event in events])

    def copy_and_record(store, connection, request, **arguments):
        copied = copy_in(store, connection, attrs.evolve(request, reads_messages=True), **arguments)
        record("stored", [delivered.claimed.message.message_id for delivered in copied.sent])
        return copied

    def after_handler(_result, _subscriber, events, session) -> None:
        event_ids = [event.event_id for event in events]
        sa.event.listen(session, "after_commit", lambda _: record("handled", event_ids))

    _wrap(Intake, "store", after=after_store)
    if copy_in := getattr(SqlAlchemyDeliveryStore, "copy_in", None):  # it bypasses the intake
        SqlAlchemyDeliveryStore.copy_in = copy_and_record
    _wrap(Worker, "_apply", after=after_handler)
    worker.run()


def traced_events(folder: Path, action: str, release: str) -> set[str]:
    """Return the ids of the events that a release has ``stored`` or ``handled``."""
    path = folder / f"{action}-{release}"
    return set(path.read_text().split()) if path.exists() else set()


def main(release: str, export: str, folder: str, fields: str) -> None:
    for package in (pragmatic_ddd, pragmatic_ddd_app, pragmatic_ddd_sqlalchemy):
        if not Path(package.__file__).is_relative_to(export):
            sys.exit(f"expected {package.__name__} from {export}, got {package.__file__}")
    run_traced(Worker(folder=Path(folder), **json.loads(fields)), release)


if __name__ == "__main__":
    main(*sys.argv[1:])
