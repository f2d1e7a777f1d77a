"""A connector that skips events, or would: a stalled connection, and an offset moved by hand."""

import re

import attrs
import sqlalchemy as sa

from tests.acceptance.cdc.processes import RunError, relay, write
from tests.acceptance.cdc.run import Run
from tests.acceptance.cdc.shop import Order, Shop
from tests.acceptance.cdc.verdict import Figures
from tests.support.tcp_gate import TcpGate

_MARKER = "the-connection-stalls-here"


def stall(run: Run, events: int) -> Figures:
    """Silence MariaDB's binary log after a savepoint. The relay role restarts the task."""
    figures = _stall(run, events, "")
    if figures["skipped"]:
        raise RunError(f"the restarted task skipped {figures['skipped']} events")
    return figures


def stall_with_keep_alive(run: Run, events: int) -> Figures:
    """The same, but Debezium reconnects by itself, and skips the rest of the transaction."""
    return _with_skips(_stall(run, events, ",connect.keep.alive=true"))


def moved_offset(run: Run, events: int) -> Figures:
    """Stop the connector, move its offset to the end of the log, and resume it."""
    _start(run, run.shop.in_mode("cdc"), events)
    run.cluster.stop_connector()
    run.wait_for("the task to stop", lambda: run.app.cdc.status().state == "STOPPED")
    run.wait_for_events(events // 3)
    run.cluster.move_offset(run.app.cdc._log.state().end)
    run.cluster.resume_connector()
    return _with_skips(_finish(run, events))


def _stall(run: Run, events: int, properties: str) -> Figures:
    url = sa.make_url(run.shop.database)
    with TcpGate((url.host, url.port)) as gate:
        settings = {
            "cdc.database-port": str(gate.port),
            "cdc.properties": f"connect.keep.alive.interval.ms=3000{properties}",
        }
        run = attrs.evolve(run, shop=run.shop.with_settings(settings))
        shop = run.shop.in_mode("cdc")
        _start(run, shop, events)
        gate.stall_before_response(_MARKER.encode())
        _commit_with_savepoint(shop)
        run.wait_for("the stall", lambda: gate.dropped)
        return _finish(run, events)


def _commit_with_savepoint(shop: Shop) -> None:
    app = shop.application()
    with app.session() as session, session.begin():
        first, second = Order(id="before-the-savepoint", steps=0), Order(id=_MARKER, steps=0)
        first.change_and_notify(session)
        session.add(first)
        with session.begin_nested():
            second.change_and_notify(session)
            session.add(second)
    app.engine.dispose()


def _start(run: Run, shop: Shop, events: int) -> None:
    run.command("cdc", "apply", mode="cdc")
    run.command("cdc", "status", "--wait", "3min", mode="cdc")
    run.processes.start("relay", relay, shop)
    for name in ("writer-1", "writer-2"):
        run.processes.start(name, write, shop, ["write"])
    run.wait_for_events(events // 3)
    run.wait_for_backlog()


def _finish(run: Run, events: int) -> Figures:
    run.wait_for_events(max(events // 10, events - run.events()))
    run.processes.stop("writer-1", "writer-2")
    figures = run.finish("cdc")
    log = (run.processes.folder / "relay.log").read_text()
    return figures | {"skipped": sum(map(int, re.findall(r"has skipped (\d+) events", log)))}


def _with_skips(figures: Figures) -> Figures:
    if not figures["skipped"] and not figures["lost"]:
        raise RunError("the connector skipped nothing, so the run proves nothing")
    return figures
