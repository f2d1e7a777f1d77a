"""A worker whose handler forks, and sends signals to the child."""

import multiprocessing
import os
import signal
import time

import sqlalchemy as sa

from tests.adapters.app.shop import Paid, an_app

metadata = sa.MetaData()
app = an_app(sa.create_engine("sqlite:///shop.db"), metadata=metadata)
metadata.create_all(app.engine)
forks = multiprocessing.get_context("fork")


def store(cents):
    with app.session() as session, session.begin():
        app.outbox.recorder(session).record("app.order", "1", Paid(aggregate_id=1, cents=cents))


def sleep(ready):
    try:
        ready.set()
        for _ in range(600):
            time.sleep(0.1)
            # After a fork from a thread, Python misses a signal that interrupts no system
            # call. This changes no mask, but runs the pending handlers.
            signal.pthread_sigmask(signal.SIG_BLOCK, [])
    except KeyboardInterrupt:
        os._exit(7)


def exit_code(number, *, waits):
    ready = forks.Event()
    child = forks.Process(target=sleep, args=(ready,))
    child.start()
    if waits:
        ready.wait(30)
    os.kill(child.pid, number)
    child.join(5)
    code = child.exitcode
    child.kill()
    child.join()
    return code


@app.subscriber("render")
def render(event: Paid) -> None:
    if event.cents == 2:
        print("blocked:", len(signal.pthread_sigmask(signal.SIG_BLOCK, [])), flush=True)
        return
    print("terminated:", exit_code(signal.SIGTERM, waits=True))
    print("terminated at once:", exit_code(signal.SIGTERM, waits=False))
    print("interrupted:", exit_code(signal.SIGINT, waits=True), flush=True)
    store(2)


signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
store(1)
if __name__ == "__main__":
    app.run()
