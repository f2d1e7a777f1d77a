"""Celery on Redis with its default pool. Like the others, it acknowledges a job after the call."""

import celery

from tests.benchmarks.jobs.contender import NOTE, Contender, Setup

# Its default is one process per core, and the targets were set on two cores.
_PROCESSES = 2


class Queue(Contender):
    def __init__(self, setup: Setup, role: str) -> None:
        super().__init__(setup, role)
        self._app = celery.Celery("bench", broker=setup.url)
        self._app.conf.update(task_acks_late=True, task_ignore_result=True)

        @self._app.task(name="handle")
        def handle(number: int, note: str) -> None:
            self.handle(number)

        self._task = handle

    def install(self) -> None:
        with self._app.producer_or_acquire() as producer:
            producer.connection.connect()

    def enqueue(self, numbers: range, kind: str) -> None:
        with self._app.producer_or_acquire() as producer:
            for number in numbers:
                self._task.apply_async((number, NOTE), producer=producer)

    def work(self) -> None:
        options = [f"--concurrency={_PROCESSES}", "--without-mingle", "--without-gossip"]
        self._app.worker_main(["--quiet", "worker", "--loglevel=ERROR", *options])
