"""Three processes share one rate limit, and one of them is killed halfway.

python -m tests.acceptance.rate_limit postgresql --calls 20 --burst 8 --seconds 20
"""

import argparse
import bisect
import datetime as dt
import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_app import RateLimit
from tests.support.databases import own_database
from tests.support.durable.service import Step, an_app
from tests.support.waiting import eventually

WORKERS = 3
MIN_SHARE = 0.9
PAUSE_SECONDS = 1  # until every worker has noticed a pause


def mailer(url, limit, log):
    settings = {"durable.poll-interval": "1s", "outbox.poll-interval": "1s"}
    app = an_app(sa.create_engine(url), settings, metadata=sa.MetaData(), roles=[])

    @app.subscriber("mail", concurrency=4, rate_limit=limit)
    def send(_: Step) -> None:
        line = f"{time.monotonic()} {os.getpid()}\n"
        with log.open("a") as file:
            file.write(line)

    return app


def work(url, limit, log):
    mailer(url, limit, log).run(roles="relay,consume")


def store_backlog(app, size):
    app.store.table.metadata.create_all(app.engine)
    with app.session() as session, session.begin():
        for key in map(str, range(size)):
            app.outbox.recorder(session).record("order", key, Step(aggregate_id=key, label=""))
    app.engine.dispose()


def measure(url, limit, seconds, log):
    """Return the start times of all calls, and the time of the kill, which is halfway.

    With a burst, the subscriber is paused before the kill, so that it has saved turns by then.
    """
    period = limit.per.total_seconds()
    operator = mailer(url, limit, log)
    store_backlog(operator, round(limit.calls / period * (seconds + 60)))
    log.touch()
    context = multiprocessing.get_context("spawn")
    workers = [context.Process(target=work, args=(url, limit, log)) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()
    try:
        eventually(lambda: len(set(log.read_text().split()[1::2])) == WORKERS, seconds=60)
        time.sleep(seconds / 2)
        if limit.burst:
            pause_until_a_burst_has_begun(operator, period + PAUSE_SECONDS, log)
        workers[0].kill()
        killed_at = time.monotonic()
        time.sleep(seconds / 2)
    finally:
        for worker in workers:
            worker.kill()
            worker.join()
        operator.store.close()
        operator.engine.dispose()
    return sorted(map(float, log.read_text().split()[::2])), killed_at


def pause_until_a_burst_has_begun(operator, seconds, log):
    subscriber = operator.subscribers.named("mail")
    subscriber.pause()
    time.sleep(seconds)
    size = log.stat().st_size
    subscriber.resume()
    eventually(lambda: log.stat().st_size > size, seconds=60)


def highest_count(starts, limit):
    """Return the most starts in any period of the limit."""
    ends = [start + limit.per.total_seconds() for start in starts]
    return max(bisect.bisect_left(starts, end) - index for index, end in enumerate(ends))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("database", choices=["sqlite", "postgresql", "mariadb"])
    parser.add_argument("--calls", type=int, default=20, help="the limit per second")
    parser.add_argument("--burst", type=int)
    parser.add_argument("--seconds", type=int, default=20)
    options = parser.parse_args()
    limit = RateLimit(options.calls, dt.timedelta(seconds=1), burst=options.burst)
    with (
        tempfile.TemporaryDirectory() as folder,
        own_database(options.database, Path(folder)) as url,
    ):
        starts, killed_at = measure(url, limit, options.seconds, Path(folder, "calls"))
    highest = highest_count(starts, limit)
    half = options.seconds / 2
    average = sum(0 <= start - killed_at < half for start in starts) / half
    print(
        f"{options.database}: limit {options.calls}/s, highest count in any second {highest}, "
        f"average after the kill {average:.1f}/s ({average / options.calls:.0%})"
    )
    steady_calls = options.calls - (options.burst or 1) + 1
    return 0 if highest <= options.calls and average >= MIN_SHARE * steady_calls else 1


if __name__ == "__main__":
    sys.exit(main())
