"""PgQueuer on asyncpg and uvloop. An urgent job has a higher priority."""

import asyncio
import json

import asyncpg
import pgqueuer
import uvloop

from tests.benchmarks.jobs.contender import NOTE, ORDINARY, URGENT, Contender, Setup

_PRIORITIES = {ORDINARY: 0, URGENT: 1}
_MINIMUM_TASKS = 20  # it requires twice its batch size


class Queue(Contender):
    def __init__(self, setup: Setup, role: str) -> None:
        super().__init__(setup, role)
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._driver = self._runner.run(self._connect())
        self._queries = pgqueuer.Queries(self._driver)

    def install(self) -> None:
        self._runner.run(self._queries.install())

    def enqueue(self, numbers: range, kind: str) -> None:
        payloads = [json.dumps({"number": number, "note": NOTE}).encode() for number in numbers]
        entrypoints = [kind] * len(numbers)
        priorities = [_PRIORITIES[kind]] * len(numbers)
        self._runner.run(self._queries.enqueue(entrypoints, payloads, priorities))

    def work(self) -> None:
        self._runner.run(self._work())

    async def _connect(self) -> pgqueuer.AsyncpgDriver:
        return pgqueuer.AsyncpgDriver(await asyncpg.connect(self.setup.url))

    async def _work(self) -> None:
        async def handle(job: pgqueuer.Job) -> None:
            await self.handle_async(json.loads(job.payload)["number"])

        worker = pgqueuer.PgQueuer(self._driver)
        for kind in self.handlers.kinds:
            worker.entrypoint(kind)(handle)
        await worker.run(max_concurrent_tasks=max(self.handlers.concurrency, _MINIMUM_TASKS))
