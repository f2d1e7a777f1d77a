"""Runs the tests as concurrent pytest processes without overloading the machine.

    python -m tests.tooling.suites [--all] [--cores N] [--phase serverless|server]
                           [--without-quick] [PART ...]

A part is the name of a folder in ``tests``, ``tests/adapters`` or ``tests/adapters/sqlalchemy``.
The default is all tests.
The phase "server" has the tests that declare a server, and "serverless" has all others.

Each suite is a fixed set of folders, so its tests always run in the same order and its disposable
servers start only once. Output goes to ``build/tests/[<phase>/]<suite>.log`` and is printed on
failure.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import attrs
import pytest

from tests.support import servers
from tests.support.script import ROOT, STARTUP
from tests.tooling.scratch import temporary_files_in_memory

# The load of a suite, in cores. Tests with real timeouts can fail on an overloaded machine.
_BUSY = 1.0
_WAITING = 0.5

_SQLALCHEMY = "tests/adapters/sqlalchemy"
# In starting order, long suites first. A suite leaves out the folders within its own that another
# suite lists, so "other" runs everything that is not listed.
_SUITES = {
    "app": (_WAITING, ["tests/adapters/app"]),
    "sqlalchemy": (_BUSY, [_SQLALCHEMY]),
    "rocketmq_grpc": (_WAITING, ["tests/adapters/rocketmq_grpc"]),
    "kafka": (_WAITING, ["tests/adapters/kafka"]),
    "other": (_WAITING, ["tests"]),
    "rocketmq": (_WAITING, ["tests/adapters/rocketmq"]),
    "durable": (
        _WAITING,
        [f"{_SQLALCHEMY}/{name}" for name in ("deliveries", "backends", "timers", "sagas")],
    ),
    # One suite, because these use fixed topic and queue names.
    "docs_examples": (_BUSY, ["tests/docs", "tests/examples"]),
    "operations": (_WAITING, [f"{_SQLALCHEMY}/operations", f"{_SQLALCHEMY}/read_models"]),
    "compat": (_WAITING, ["tests/compat"]),
    "rabbitmq": (_WAITING, ["tests/adapters/rabbitmq"]),
    "redis": (_WAITING, ["tests/adapters/redis"]),
    "model_wheel": (_BUSY, ["tests/model", "tests/wheel"]),
    "acceptance": (_BUSY, ["tests/acceptance"]),
    "contracts": (_BUSY, ["tests/contracts"]),
    "unit": (_WAITING, ["tests/unit"]),
}
_PHASES = {"serverless": "not needs_server", "server": "needs_server"}
# PyMySQL parses the system's CA bundle for every connection, which takes 30 ms of CPU time. The
# test servers do not need it, but downloads may: the wheel's tests and some slow tests download.
# httpx would reject an empty file, but takes an empty name for none.
WITHOUT_CA_BUNDLE = {"SSL_CERT_FILE": ""}
_LOGS = ROOT / "build" / "tests"
_POLL_SECONDS = 0.05


@attrs.frozen(eq=False)
class Suite:
    """A command, the file for its output, and the number of cores that it keeps busy."""

    name: str
    command: Sequence[str]
    log: Path
    load: float = _BUSY
    variables: Mapping[str, str] = attrs.field(factory=dict)
    may_be_empty: bool = False

    def start(self) -> subprocess.Popen[bytes]:
        # Without cached bytecode, each of hundreds of subprocesses would compile the project.
        environment = os.environ | {"PYTHONDONTWRITEBYTECODE": "", "PYTHONUNBUFFERED": "1"}
        with self.log.open("wb") as log:
            return subprocess.Popen(
                self.command,
                cwd=ROOT,
                env={**environment, **self.variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Linux shares the CPU equally between sessions, and each server has its own. In
                # one session, all suites together would get no more than one starting JVM.
                start_new_session=True,
            )

    def passed(self, status: int) -> bool:
        return status == 0 or (self.may_be_empty and status == pytest.ExitCode.NO_TESTS_COLLECTED)

    def output(self) -> str:
        return self.log.read_text(errors="replace").rstrip()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tooling.suites")
    parser.add_argument("--all", action="store_true", help="include the tests marked slow")
    parser.add_argument("--cores", type=float, default=_cores(), help="how many cores to use")
    parser.add_argument("--phase", choices=_PHASES, help="only the tests without or with a server")
    parser.add_argument("--without-quick", action="store_true", help="omit what `make test` runs")
    parser.add_argument("parts", nargs="*", metavar="PART", help="a folder of tests, such as kafka")
    arguments = parser.parse_args()
    known = _folders_by_part()
    if unknown := [part for part in arguments.parts if part not in known]:
        parser.error(f"unknown part: {', '.join(unknown)}; choose from: {', '.join(sorted(known))}")
    logs = _log_folder(arguments.phase)
    logs.mkdir(parents=True, exist_ok=True)
    suites = select_suites(
        arguments.parts,
        includes_slow=arguments.all,
        phase=arguments.phase,
        includes_quick=not arguments.without_quick,
    )
    names = ", ".join(suite.name for suite in suites)
    print(f"Running {names}; logs are in {logs.relative_to(ROOT)}/", flush=True)
    missing = [] if arguments.phase == "serverless" else servers.unavailable()
    if missing := [service for service in missing if not service.endswith("-python")]:
        print(f"Not available (see `make services`): {', '.join(missing)}", flush=True)
    with temporary_files_in_memory():
        # Even a busy suite waits at times, which leaves enough for one more waiting suite.
        return run(suites, capacity=arguments.cores + _WAITING)


def _log_folder(phase: str | None) -> Path:
    return _LOGS / phase if phase else _LOGS


def _cores() -> int:
    return len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1


def _folders_by_part() -> dict[str, str]:
    return {
        folder.name: str(folder.relative_to(ROOT))
        for pattern in (f"{_SQLALCHEMY}/*/", "tests/adapters/*/", "tests/*/")
        for folder in ROOT.glob(pattern)
        if any(folder.rglob("test_*.py"))
    }


def select_suites(
    parts: Sequence[str],
    *,
    includes_slow: bool = False,
    phase: str | None = None,
    includes_quick: bool = True,
) -> list[Suite]:
    """Return the suites that run the given parts, or all tests if there are no parts."""
    known = _folders_by_part()
    named = {known[part] for part in parts} or {"tests"}
    wanted = [folder for folder in sorted(named) if not _is_within(folder, named - {folder})]
    listed = [folder for _, folders in _SUITES.values() for folder in folders]
    suites = []
    for name, (_, folders) in _SUITES.items():
        left_out = [
            folder for folder in listed if folder not in folders and _is_within(folder, folders)
        ]
        selection = [folder for folder in folders if _is_within(folder, wanted)] or [
            folder
            for folder in wanted
            if _is_within(folder, folders) and not _is_within(folder, left_out)
        ]
        if selection:
            selection += [f"--ignore={folder}" for folder in left_out]
            suite = _suite(
                name,
                selection,
                includes_slow=includes_slow,
                phase=phase,
                includes_quick=includes_quick,
            )
            suites.append(suite)
    return suites


def _is_within(folder: str, others: Collection[str]) -> bool:
    return any(Path(folder).is_relative_to(other) for other in others)


def _suite(
    name: str,
    selection: Sequence[str],
    *,
    includes_slow: bool,
    phase: str | None,
    includes_quick: bool,
) -> Suite:
    load, folders = _SUITES[name]
    markers = [] if includes_slow else ["not slow"]
    if phase:
        markers.append(_PHASES[phase])
    if not includes_quick:
        markers.append("not quick")
    options = ["-m", " and ".join(markers)]  # if empty, it overrides the default of pyproject.toml
    variables = {} if includes_slow or "tests/wheel" in folders else WITHOUT_CA_BUNDLE
    if not includes_slow:  # the full run keeps the garbage collector's defaults
        folders_on_path = filter(None, [os.environ.get("PYTHONPATH"), str(STARTUP)])
        variables = variables | {"PYTHONPATH": os.pathsep.join(folders_on_path)}
    python = str(servers.grpc_python()) if name == "rocketmq_grpc" else sys.executable
    logs = _log_folder(phase)
    command = [python, "-m", "pytest", "--durations=10", "-o", f"cache_dir={logs / name}"]
    command += ["-o", "console_output_style=times"]  # the log shows what each file costs
    return Suite(
        name,
        [*command, *options, *selection],
        logs / f"{name}.log",
        load,
        variables,
        # All of its tests may be in the other phase, or quick.
        may_be_empty=phase is not None or not includes_quick,
    )


def run(suites: Sequence[Suite], *, capacity: float) -> int:
    """Run every suite, keeping the total load within ``capacity``; return the exit code.

    Installs signal handlers, so it must be called from the main thread.
    """
    signals: list[int] = []
    _record_signals(signals)
    pending, failed = list(suites), []
    running: dict[Suite, subprocess.Popen[bytes]] = {}
    try:
        while (pending or running) and not signals:
            for suite, process in list(running.items()):
                if (status := process.poll()) is not None:
                    del running[suite]
                    _print_result(suite, status)
                    if not suite.passed(status):
                        failed.append(suite)
            for suite in pending.copy():
                if not running or suite.load + sum(other.load for other in running) <= capacity:
                    pending.remove(suite)
                    running[suite] = suite.start()
            time.sleep(_POLL_SECONDS)
    finally:
        _interrupt(list(running.values()), signals)
    _print_failures(failed)
    return 128 + signals[0] if signals else int(bool(failed))


def _record_signals(signals: list[int]) -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # nohup
            signal.signal(number, lambda received, _: signals.append(received))


def _interrupt(processes: Sequence[subprocess.Popen[bytes]], signals: Sequence[int]) -> None:
    """Interrupt the suites, again on each further signal, and wait for them to exit."""
    forwarded = -1
    while alive := [process for process in processes if process.poll() is None]:
        if forwarded < len(signals):
            forwarded = len(signals)
            for process in alive:
                os.killpg(process.pid, signal.SIGINT)
        time.sleep(_POLL_SECONDS)


def _print_result(suite: Suite, status: int) -> None:
    result = "ok" if suite.passed(status) else f"FAILED (exit code {status})"
    summary = suite.output().rpartition("\n")[2].strip("= ")
    print(f"{suite.name:14} {result}  {summary}", flush=True)


def _print_failures(failed: Sequence[Suite]) -> None:
    for suite in failed:
        print(f"\nOutput of {suite.name}:\n{suite.output()}\n")
    for suite in failed:
        print(f"Failed suite: {suite.name}")
        for line in suite.output().splitlines():
            if line.startswith(("FAILED tests/", "ERROR tests/")):
                print(f"  {line}")


if __name__ == "__main__":
    sys.exit(main())
