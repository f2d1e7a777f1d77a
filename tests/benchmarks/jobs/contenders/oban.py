"""Oban on uvloop, which its command line uses too. Each kind of job has its own queue."""

import asyncio

import oban
import uvloop
from oban import schema

from tests.benchmarks.jobs.contender import NOTE, WORKER, Contender, Setup


class Queue(Contender):
    def __init__(self, setup: Setup, role: str) -> None:
        super().__init__(setup, role)
        handle_async = self.handle_async

        @oban.worker()
        class NumberedJob:
            async def process(self, job: oban.Job) -> None:
                await handle_async(job.args["number"])

        self._job_class = NumberedJob
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._pool = self._runner.run(oban.Oban.create_pool(setup.url))
        queues = dict.fromkeys(self.handlers.kinds, self.handlers.concurrency)
        self._oban = oban.Oban(pool=self._pool, queues=queues if role == WORKER else None)

    def install(self) -> None:
        self._runner.run(schema.install(self._pool))

    def enqueue(self, numbers: range, kind: str) -> None:
        jobs = [
            self._job_class.new({"number": number, "note": NOTE}, queue=kind) for number in numbers
        ]
        self._runner.run(self._oban.enqueue_many(jobs))

    def work(self) -> None:
        self._runner.run(self._work())

    async def _work(self) -> None:
        await self._oban.start()
        await asyncio.Event().wait()
