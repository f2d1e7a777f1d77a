"""Install, start, stop, kill or inspect the test servers."""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from tests.services import debian, native_library
from tests.services.catalogue import NAMES, services
from tests.services.error import ServiceError
from tests.services.service import Service, ServiceState

_LAST_LINES = 20


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = _parser()
    parsed = parser.parse_args(arguments)
    for name in parsed.names:
        if name not in NAMES:
            parser.error(f"unknown service {name!r}; expected one of {', '.join(NAMES)}")
    if sys.platform != "linux":
        parser.error("the services run on Linux only")
    actions = {
        "install": _install,
        "start": _start,
        "stop": _stop,
        "kill": _kill,
        "status": _status,
    }
    return 0 if actions[parsed.action](services(parsed.names)) else 1


@dataclass(frozen=True)
class _Task:
    """An action, and the line to print when it succeeds."""

    name: str
    do: Callable[[], None]
    outcome: str
    detail: str = ""

    def succeeds(self) -> bool:
        begun = time.monotonic()
        try:
            self.do()
        except ServiceError as error:
            print_error(self.name, error)
            return False
        taken = f"after {time.monotonic() - begun:.1f} s"
        print(f"{self.name:16} {self.outcome} {taken}  {self.detail}".rstrip(), flush=True)
        return True


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tests/services",
        description=__doc__,
        epilog="See tests/services/README.md for ports and settings.",
    )
    parser.add_argument("action", choices=["install", "start", "stop", "kill", "status"])
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help=f"{', '.join(NAMES)} (default: all)"
    )
    return parser


def _install(chosen: Sequence[Service]) -> bool:
    tasks = [_Task(service.name, service.install, "installed") for service in chosen]
    return _run_with_dependencies(chosen, tasks, with_native_client=True)


def _start(chosen: Sequence[Service]) -> bool:
    tasks = [_Task(service.name, service.start, "ready", service.url) for service in chosen]
    # The manual starts a single broker, and its readers need no third-party binary.
    return _run_with_dependencies(chosen, tasks, with_native_client=len(chosen) == len(services()))


def _run_with_dependencies(
    chosen: Sequence[Service], tasks: Sequence[_Task], *, with_native_client: bool
) -> bool:
    needs = [service.server.packages for service in chosen]
    if with_native_client and any(service.name.startswith("rocketmq") for service in chosen):
        needs.append(native_library.needs())
        tasks = [*tasks, _Task("rocketmq library", native_library.provide, "ready")]
    if len(chosen) == len(services()) and debian.can_install():
        # Tests start these themselves.
        needs.append(
            {"chromium": "chromium", "nats-server": "nats-server", "pgbouncer": "pgbouncer"}
        )
    try:
        debian.install(needs)
    except ServiceError as error:
        print_error("tests/services", error)
        return False
    return _run_concurrently(tasks)


def _stop(chosen: Sequence[Service]) -> bool:
    return _run_concurrently([_Task(service.name, service.stop, "down") for service in chosen])


def _kill(chosen: Sequence[Service]) -> bool:
    return _run_concurrently([_Task(service.name, service.kill, "down") for service in chosen])


def _status(chosen: Sequence[Service]) -> bool:
    states = [service.state for service in chosen]
    for service, state in zip(chosen, states, strict=True):
        process = service.process
        line = f"{service.name:16} {state:8} {process.pid if process else '-':>8}  {service.url}"
        port = service.taken_port if state is ServiceState.TAKEN else None
        print(line if port is None else f"{line}  port {port.number} is in use by {port.owner()}")
    return all(state is ServiceState.UP for state in states)


def _run_concurrently(tasks: Sequence[_Task]) -> bool:
    with ThreadPoolExecutor(len(tasks)) as pool:
        return all(list(pool.map(_Task.succeeds, tasks)))


def print_error(name: str, error: ServiceError) -> None:
    """Print the error and the last lines of its log."""
    print(f"{name}: {error}", file=sys.stderr)
    if error.log is not None and error.log.exists():
        for line in error.log.read_text(errors="replace").splitlines()[-_LAST_LINES:]:
            print(f"    {line}", file=sys.stderr)
