"""The handlers that misbehave. Each public method declares those of the scenario with its name."""

import asyncio
import contextlib
import ctypes
import datetime as dt
import resource
import signal
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

from pragmatic_ddd_app import Retry, Router
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import Call
from tests.acceptance.faults.neighbours.jobs import BadJob, Numbered, OtherBadJob, call_of
from tests.acceptance.faults.neighbours.trace import Trace

IDLE_SECONDS = 3
ATTEMPTS = 2

_STALL_SECONDS = 7  # longer than the healthy subscribers' timeout, and than two leases
_RETRY = Retry(attempts=ATTEMPTS, first_delay=dt.timedelta(milliseconds=50))


class _Document:
    def __init__(self) -> None:
        self.content = b"x" * 20_000_000


class BadJobs:
    """Declares subscribers that write what they do to ``bad.jsonl``."""

    def __init__(
        self, router: Router, folder: Path, neighbours: set[Call], *, is_async: bool
    ) -> None:
        self._trace = Trace(folder / "bad.jsonl")
        self._router = router
        self._folder = folder
        self._neighbours = neighbours
        self._is_async = is_async

    def block_loop(self) -> None:
        async def call_a_sync_client(job: Numbered) -> None:
            await asyncio.to_thread(self._wait_for_a_neighbour, "async")
            with self._traced(job):
                threading.Event().wait(None if isinstance(job, OtherBadJob) else _STALL_SECONDS)

        for name, job_class, seconds in (("bad", BadJob, 60), ("bad_other", OtherBadJob, 4)):
            self._router.subscriber(
                name,
                event_type=job_class,
                timeout=dt.timedelta(seconds=seconds),
                retry=Retry(attempts=1),
            )(call_a_sync_client)

    def hold_gil(self) -> None:
        @self._router.subscriber("bad", retry=_RETRY)
        def call_a_native_library(job: BadJob) -> None:
            self._wait_for_a_neighbour("sync")
            with self._traced(job):
                if job.step == 0:
                    _hold_the_gil()

    def hold_memory(self) -> None:
        documents: dict[str, weakref.WeakSet[_Document]] = {}

        def load(name: str, job: BadJob) -> _Document:
            in_memory = documents.setdefault(name, weakref.WeakSet())
            self._trace.write("load", call_of(name, job), amount=len(in_memory))
            document = _Document()
            in_memory.add(document)
            return document

        def upload(name: str, job: BadJob) -> None:
            document = load(name, job)
            raise ConnectionError(f"cannot upload {len(document.content)} bytes")

        @self._router.subscriber("bad_sync", retry=_RETRY)
        def fail(job: BadJob) -> None:
            upload("bad_sync", job)

        @self._router.subscriber("bad_timed", retry=_RETRY, timeout=dt.timedelta(minutes=1))
        def fail_within_timeout(job: BadJob) -> None:
            upload("bad_timed", job)

        @self._router.subscriber("bad_async", retry=_RETRY)
        async def fail_async(job: BadJob) -> None:
            upload("bad_async", job)

        @self._router.subscriber("bad_late", retry=_RETRY, timeout=dt.timedelta(seconds=0.5))
        async def time_out(job: BadJob) -> None:
            document = load("bad_late", job)
            await asyncio.sleep(60, result=document)

    def crash(self) -> None:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

        @self._router.subscriber("bad", retry=_RETRY)
        def resize_an_image(job: BadJob) -> None:
            time.sleep(0.2)
            with self._traced(job):
                signal.raise_signal(signal.SIGKILL if job.number else signal.SIGSEGV)

    def outlast_deploy(self) -> None:
        @self._router.subscriber("bad", concurrency=3, retry=Retry(attempts=1))
        def export(job: BadJob) -> None:
            if job.number % 2 == 0:
                self._work_until_released(job)
                return
            with ThreadPoolExecutor(1) as pool:
                pool.submit(self._work_until_released, job).result()

        @self._router.subscriber("bad_other", retry=Retry(attempts=1))
        async def export_async(job: OtherBadJob) -> None:
            await asyncio.to_thread(self._work_until_released, job)

    def _work_until_released(self, job: Numbered) -> None:
        with self._traced(job) as call:
            while not (self._folder / "released").exists():
                self._trace.write("progress", call)
                time.sleep(0.25)

    def idle_connection(self) -> None:
        def send_mail(job: BadJob, session: orm.Session) -> None:
            with self._traced(job):
                session.add(shop.Invoice(id=job.number))

        async def send_mail_async(job: BadJob, session: AsyncSession) -> None:
            with self._traced(job):
                session.add(shop.Invoice(id=job.number))

        self._router.subscriber("bad", retry=_RETRY)(
            send_mail_async if self._is_async else send_mail
        )

    @contextlib.contextmanager
    def _traced(self, job: Numbered) -> Iterator[Call]:
        call = call_of("bad", job)
        self._trace.write("start", call, amount=len(self._neighbours))
        yield call
        self._trace.write("end", call)

    def _wait_for_a_neighbour(self, subscriber: str) -> None:
        deadline = time.monotonic() + 2  # the healthy jobs may all be in the other worker
        while time.monotonic() < deadline:
            if any(call.subscriber == subscriber for call in self._neighbours.copy()):
                return
            time.sleep(0.02)


def _hold_the_gil() -> None:
    library = ctypes.PyDLL(None)  # unlike CDLL, it keeps the GIL during a call
    remaining_seconds = _STALL_SECONDS
    while remaining_seconds:  # a signal ends the call early
        remaining_seconds = library.sleep(remaining_seconds)
