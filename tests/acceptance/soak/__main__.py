"""Run the soak, and write build/soak.json and build/soak.svg: python -m tests.acceptance.soak."""

import argparse
import itertools
import json
import shutil
import signal
import sys
import time
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from tests.acceptance.soak import effects, growth, shop
from tests.acceptance.soak.chart import chart
from tests.acceptance.soak.deployment import Process, deployed, run_command
from tests.acceptance.soak.traffic import ACCOUNTS, Traffic
from tests.acceptance.soak.verdict import problems, unexpected_warnings
from tests.support.databases import own_database

_REPORT = Path("build/soak.json")
_CHART = Path("build/soak.svg")
_LOGS = Path("build/soak")
_SAMPLE_SECONDS = 30
_RESTARTS = 16
_DRAIN_SECONDS = 300
_EVENTS = sa.text(
    f"SELECT (SELECT count(*) FROM outbox_message) + (SELECT count(*) FROM {growth.ARCHIVE})"
)
_COMMANDS = sa.select(sa.func.sum(shop.Account.charges))
_CRON_TICKS = sa.select(sa.func.count()).where(shop.Effect.subscriber == "sweeps")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.acceptance.soak")
    parser.add_argument("--minutes", type=float, default=90, help="how long the traffic lasts")
    minutes = parser.parse_args().minutes
    if minutes < 1:
        parser.error(f"--minutes must be at least 1, got {minutes:g}")
    # Like Ctrl-C, this stops the processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated by SIGTERM"))
    _REPORT.unlink(missing_ok=True)  # an aborted run must not leave an older report
    shutil.rmtree(_LOGS, ignore_errors=True)
    _LOGS.mkdir(parents=True)
    with own_database("mariadb", _LOGS) as url:
        report = _soak(url, minutes)
    report["problems"] = list(problems(report))
    _REPORT.write_text(json.dumps(report, indent=2) + "\n")
    _CHART.write_text(chart(report.pop("samples")))
    print(json.dumps(report, indent=2))
    print(f"written to {_REPORT} and {_CHART}; the logs are in {_LOGS}")
    if minutes < growth.SHORTEST_JUDGED_RUN:
        print(f"growth is judged only in a run of {growth.SHORTEST_JUDGED_RUN} minutes or more")
    return 1 if report["problems"] else 0


def _soak(url: str, minutes: float) -> dict[str, Any]:
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    shop.Base.metadata.create_all(engine)
    with orm.Session(engine) as session, session.begin():
        accounts = [{"id": key, "charges": 0} for key in ACCOUNTS]
        session.execute(sa.insert(shop.Account.__table__), accounts)
    with deployed(url, _LOGS) as processes:
        traffic = Traffic([processes[name].address for name in ("web", "web-restarted")])
        with traffic.running():
            samples, restarts = _watch(processes, engine, minutes)
        faults = _faults_after_draining(engine)
        status = run_command(url, "status", "--check")
        doctor = run_command(url, "doctor")
    with engine.connect() as connection:
        events = connection.scalar(_EVENTS)
        commands = int(connection.scalar(_COMMANDS))
        cron_ticks = connection.scalar(_CRON_TICKS)
    log = "".join(path.read_text() for path in _LOGS.glob("*.log"))
    (_LOGS / "checks.txt").write_text(status.stdout + doctor.stdout)
    return {
        "minutes": minutes,
        "events": events,
        "commands": commands,
        "cron_ticks": cron_ticks,
        **faults,
        "restarts": restarts,
        "retries": log.count("will retry"),
        "timeouts": sum("will retry" in line and "Timeout" in line for line in log.splitlines()),
        "tracebacks": log.count("Traceback (most recent call last)"),
        "log_lines": log.count("\n"),
        "unexpected_warnings": unexpected_warnings(log),
        "requests": dict(traffic.outcomes),
        "exit_codes": {"status --check": status.returncode, "doctor": doctor.returncode},
        "samples": samples,
    }


def _watch(
    processes: dict[str, Process], engine: sa.Engine, minutes: float
) -> tuple[list[growth.Sample], int]:
    """Take samples and restart processes in turn. Return the samples and the number of restarts."""
    lasting = {name: processes[name].running.pid for name in ("worker", "web")}
    restarted = itertools.cycle([processes["worker-restarted"], processes["web-restarted"]])
    samples = []
    restarts = 0
    started = time.monotonic()
    while (elapsed := (time.monotonic() - started) / 60) < minutes:
        samples.append(growth.sample(elapsed, lasting, engine))
        if elapsed >= minutes * (restarts + 1) / (_RESTARTS + 1):
            process = next(restarted)
            print(f"minute {elapsed:.0f}: restarting {process.name}", flush=True)
            process.restart()
            restarts += 1
        time.sleep(_SAMPLE_SECONDS - (time.monotonic() - started) % _SAMPLE_SECONDS)
    samples.append(growth.sample(elapsed, lasting, engine))
    return samples, restarts


def _faults_after_draining(engine: sa.Engine) -> dict[str, int]:
    # A cancelled timer that fired nevertheless would be missed by an earlier count.
    time.sleep(shop.PAYMENT_PERIOD.total_seconds() + 10)
    deadline = time.monotonic() + _DRAIN_SECONDS
    while True:
        with orm.Session(engine) as session:
            faults = effects.count_faults(session)
        if not faults["lost"] or time.monotonic() > deadline:
            return faults
        time.sleep(10)


if __name__ == "__main__":
    sys.exit(main())
