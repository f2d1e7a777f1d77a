"""Workers whose job is still running when they stop."""

import asyncio
import atexit
import contextlib
import ctypes
import faulthandler
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

import sqlalchemy as sa

from pragmatic_ddd_cli import main
from tests.support.durable.service import Step, an_app, publish, states
from tests.support.waiting import eventually

_FOREVER_SECONDS = 600


def use_pool(_event):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(_announce_and_hang).result()


def use_process_pool(_event):
    with ProcessPoolExecutor(1) as pool:
        pool.submit(_announce_and_hang).result()


async def use_executor(_event):
    await asyncio.to_thread(_announce_and_hang)


async def use_own_executor(_event):
    await asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), _announce_and_hang)


async def block_loop(_event):
    """Block in native code that ignores signals, by locking a mutex twice."""
    mutex = ctypes.create_string_buffer(128)
    library = ctypes.CDLL(None)
    library.pthread_mutex_lock(mutex)
    print("started")
    library.pthread_mutex_lock(mutex)


def _announce_and_hang():
    print("started")
    time.sleep(_FOREVER_SECONDS)


def run_command(url, handler_name, is_lifespan_async):
    app = an_app(sa.create_engine(url), {"durable.shutdown-timeout": "0s"})
    app.subscriber("export", event_type=Step)(globals()[handler_name])

    @contextlib.contextmanager
    def lifespan():
        print("faulthandler:", faulthandler.is_enabled())
        publish(app, "a1")
        yield app
        print("cleaned up")

    @contextlib.asynccontextmanager
    async def async_lifespan():
        with lifespan():
            yield app

    globals()["factory"] = async_lifespan if is_lifespan_async else lifespan
    sys.exit(main(["run", "--app", f"{__name__}:factory"]))


def clean_up_slowly(url):
    app = an_app(sa.create_engine(url))
    app.subscriber("export", event_type=Step)(lambda _: None)

    async def flush():
        ctypes.CDLL(None).sleep(5)

    @contextlib.asynccontextmanager
    async def lifespan():
        yield app
        await asyncio.gather(flush())
        print("cleaned up")

    globals()["factory"] = lifespan
    sys.exit(main(["run", "--app", f"{__name__}:factory"]))


def exit_during_job(url):
    app = an_app(sa.create_engine(url))
    has_started = threading.Event()

    @app.subscriber("upload")
    def upload(event: Step):
        has_started.set()
        time.sleep(0.5)
        with ThreadPoolExecutor() as pool:
            pool.submit(print, "uploaded").result()

    app.start()
    publish(app, "a1")
    has_started.wait(30)


def exit_before_job_uses_pool(url):
    engine = sa.create_engine(url)
    app = an_app(engine, {"durable.shutdown-timeout": "0s"})
    has_started = threading.Event()

    @app.subscriber("upload")
    def upload(event: Step):
        has_started.set()
        while True:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(time.sleep, 0.1)

    app.start()
    # It runs before the application's own handler, as Python's wait for a pool does.
    atexit.register(eventually, lambda: states(engine, "failures > 0"))
    publish(app, "a1")
    has_started.wait(30)


def continue_after_main_thread(url, is_in_pool):
    engine = sa.create_engine(url)
    app = an_app(engine)
    app.subscriber("upload", event_type=Step)(lambda _: None)

    def serve():
        time.sleep(0.5)
        publish(app, "a1")
        eventually(lambda: states(engine) == [("DONE", 0)])
        print("handled")

    app.start()
    if is_in_pool:
        ThreadPoolExecutor().submit(serve)
    else:
        threading.Thread(target=serve).start()
