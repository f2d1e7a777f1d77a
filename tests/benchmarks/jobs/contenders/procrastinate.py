"""procrastinate with its default settings, and ``batch_defer``. An urgent job has priority."""

import procrastinate

from tests.benchmarks.jobs.contender import NOTE, URGENT, WRITER, Contender, Setup


class Queue(Contender):
    def __init__(self, setup: Setup, role: str) -> None:
        super().__init__(setup, role)
        if role == WRITER:
            connector = procrastinate.SyncPsycopgConnector(conninfo=setup.url)
        else:
            connector = procrastinate.PsycopgConnector(conninfo=setup.url)
        self._app = procrastinate.App(connector=connector)

        def handle(number: int, note: str) -> None:
            self.handle(number)

        async def handle_async(number: int, note: str) -> None:
            await self.handle_async(number)

        handler = handle_async if self.handlers.is_async else handle
        self._tasks = {
            kind: self._app.task(name=kind, priority=int(kind == URGENT))(handler)
            for kind in self.handlers.kinds
        }

    def install(self) -> None:
        self._app.open()
        self._app.schema_manager.apply_schema()

    def enqueue(self, numbers: range, kind: str) -> None:
        self._tasks[kind].batch_defer(*({"number": number, "note": NOTE} for number in numbers))

    def work(self) -> None:
        self._app.run_worker(concurrency=self.handlers.concurrency)
