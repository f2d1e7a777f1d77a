"""Times commands on a database from ``fill``: ``python -m tests.benchmarks.commands [TEXT …]``.

They run in this process, so the figures leave out the imports. Commands that change rows make a
dry run. Each ``TEXT`` selects the commands that start with it.
"""

import contextlib
import io
import json
import os
import sys
import time

from pragmatic_ddd_cli.commands import execute

_RUNS = 3
_ENOUGH_SECONDS = 2.0
_READS = (
    "status",
    "doctor",
    "migrate",
    "schema",
    "list",
    "list --newest-first",
    "list --status failed",
    "list --status pending",
    "list --status retrying",
    "list --status skipped",
    "list --status done",
    "list --error declined",
    "list --type shop.unknown",
    "list --since 5min",
    "list --aggregate declined-1",
    "list --field order_id=declined-1",
    "list --subscriber billing",
    "list --subscriber billing --newest-first",
    "list --subscriber billing --status failed",
    "list --subscriber billing --aggregate declined-1",
    "show {event}",
    "show {event} --subscriber billing",
    "timers list",
    "timers show {timer}",
    "sagas list",
    "sagas list shop.fulfillment --failing",
    "sagas show shop.fulfillment declined-1",
    "history show shop.order declined-1",
    "subscribers resume billing",
    "events export",
)
_CHANGES = (
    "replay --all",
    "replay --all --subscriber billing",
    "replay {event} --subscriber billing",
    "skip --all --reason test",
    "skip --all --subscriber billing --reason test",
    "cancel --all --reason test",
    "run-again {job}",
    "resend --since 1h",
    "purge --older-than 10h",
    "move-outbox",
    "subscribers remove billing",
    "subscribers rename old billing",
    "subscribers move --from-group old",
    "timers fire --aggregate declined-1",
    "timers cancel --aggregate declined-1",
    "history erase shop.order accepted-1 --reason test",
)


def main(*prefixes: str) -> None:
    os.environ["PRAGMATIC_DDD_APP"] = "tests.benchmarks.commands.shop:app"
    ids = {
        "event": _first("list --subscriber billing --status failed")["message_id"],
        "job": _first("list --type shop.send-receipt")["message_id"],
        "timer": _first("timers list", "timers")["id"],
    }
    for command in (*_READS, *(f"{change} --dry-run" for change in _CHANGES)):
        if command.startswith(prefixes or ""):
            times: list[float] = []
            while len(times) < _RUNS and sum(times) < _ENOUGH_SECONDS:
                started = time.perf_counter()
                code, _ = _run(command.format(**ids))
                times.append(time.perf_counter() - started)
            print(f"{1000 * min(times):8.0f} ms  exit {code}  {command}", flush=True)


def _first(command: str, key: str = "messages") -> dict[str, str]:
    return json.loads(_run(f"{command} --limit 1 --json")[1])[key][0]


def _run(command: str) -> tuple[int, str]:
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()):
        return execute(command.split()), output.getvalue()


if __name__ == "__main__":
    main(*sys.argv[1:])
