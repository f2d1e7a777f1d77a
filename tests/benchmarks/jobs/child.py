"""The program of a writer or a worker: ``python -m tests.benchmarks.jobs.child ROLE MODULE FD``.

It receives its ``Setup`` on the connection with that descriptor, and replies when it is ready. A
writer then enqueues each request, and a worker starts at the first one.
"""

import importlib
import os
import signal
import sys
import threading
import time
from multiprocessing.connection import Connection

from tests.benchmarks.jobs.contender import WORKER, Contender


def main() -> None:
    role, module, descriptor = sys.argv[1:]
    parent = Connection(int(descriptor))
    queue_class = importlib.import_module(f"{__package__}.contenders.{module}").Queue
    contender = queue_class(parent.recv(), role)
    if role == WORKER:
        _work(contender, parent)
    else:
        _write(contender, parent)


def _work(contender: Contender, parent: Connection) -> None:
    parent.send(None)
    parent.recv()
    threading.Thread(target=_end_with_parent, args=(parent,), daemon=True).start()
    contender.work()


def _end_with_parent(parent: Connection) -> None:
    """Leave no worker behind if the benchmark is killed."""
    parent.poll(None)  # it sends nothing more, so this returns when it has ended
    os.killpg(os.getpid(), signal.SIGKILL)


def _write(contender: Contender, parent: Connection) -> None:
    contender.install()
    parent.send(None)
    while True:
        numbers, kind = parent.recv()
        began_at = time.monotonic()
        contender.enqueue(numbers, kind)
        parent.send(began_at)


if __name__ == "__main__":
    main()
