"""This library with its default settings. It uses only names that release 0.6.0 has."""

import threading
from pathlib import Path

import sqlalchemy as sa

import pragmatic_ddd
import pragmatic_ddd_app
from pragmatic_ddd_app import Application, Job, Router, enqueue
from tests.benchmarks.jobs.contender import NOTE, WORKER, WRITER, Contender, Setup

_ROLES = {WRITER: "write", WORKER: "relay,consume"}  # the latter are those of "pragmatic-ddd run"


class Queue(Contender):
    def __init__(self, setup: Setup, role: str) -> None:
        super().__init__(setup, role)
        for package in (pragmatic_ddd, pragmatic_ddd_app):
            if not Path(package.__file__).is_relative_to(setup.source):
                raise ImportError(f"expected the code in {setup.source}, got {package.__file__}")
        router = Router()
        self._job_classes = {kind: self._declare(router, kind) for kind in self.handlers.kinds}
        self._engine = sa.create_engine(setup.url)
        self._metadata = sa.MetaData()
        self._app = Application.service(
            "bench",
            self._engine,
            metadata=self._metadata,
            routers=[router],
            roles=_ROLES[role],
            **setup.arguments,
        )

    def install(self) -> None:
        self._metadata.create_all(self._engine)
        self._app.start()

    def enqueue(self, numbers: range, kind: str) -> None:
        job_class = self._job_classes[kind]
        with self._app.session() as session, session.begin():
            for number in numbers:
                enqueue(session, job_class(number=number, note=NOTE))

    def work(self) -> None:
        self._app.start()
        threading.Event().wait()

    def _declare(self, router: Router, kind: str) -> type[Job]:
        class NumberedJob(Job, name=f"bench.{kind}"):
            number: int
            note: str

        def handle(job: NumberedJob) -> None:
            self.handle(job.number)

        async def handle_async(job: NumberedJob) -> None:
            await self.handle_async(job.number)

        subscribe = router.subscriber(kind, concurrency=self.handlers.concurrency)
        subscribe(handle_async if self.handlers.is_async else handle)
        return NumberedJob
