"""Three processes share one rate limit, and one of them is killed halfway.

python -m tests.acceptance.rate_limit postgresql --calls 20 --seconds 20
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
from tests.adapters.app.shop import eventually
from tests.adapters.sqlalchemy.durable.service import Step, an_app
from tests.databases import own_database

WORKERS = 3
MIN_SHARE = 0.9


def mailer(url, calls, log):
    settings = {"durable.poll-interval": "1s", "outbox.poll-interval": "1s"}
    app = an_app(sa.create_engine(url), settings, metadata=sa.MetaData(), roles=[])

    @app.subscriber("mail", concurrency=4, rate_limit=RateLimit(calls, dt.timedelta(seconds=1)))
    def send(_: Step) -> None:
        line = f"{time.monotonic()} {os.getpid()}\n"
        with log.open("a") as file:
            file.write(line)

    return app


def work(url, calls, log):
    mailer(url, calls, log).run(roles="relay,consume")


def store_backlog(app, size):
    app.store.table.metadata.create_all(app.engine)
    with app.session() as session, session.begin():
        for key in map(str, range(size)):
            app.outbox.recorder(session).record("order", key, Step(aggregate_id=key, label=""))
    app.engine.dispose()


def measure(url, calls, seconds, log):
    """Return the start times of all calls, and the time by which every worker had made one."""
    store_backlog(mailer(url, calls, log), calls * (seconds + 60))
    log.touch()
    context = multiprocessing.get_context("spawn")
    workers = [context.Process(target=work, args=(url, calls, log)) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()
    try:
        eventually(lambda: len(set(log.read_text().split()[1::2])) == WORKERS, seconds=60)
        began_at = time.monotonic()
        time.sleep(seconds / 2)
        workers[0].kill()
        time.sleep(seconds / 2)
    finally:
        for worker in workers:
            worker.kill()
            worker.join()
    return sorted(map(float, log.read_text().split()[::2])), began_at


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("database", choices=["sqlite", "postgresql", "mariadb"])
    parser.add_argument("--calls", type=int, default=20, help="the limit per second")
    parser.add_argument("--seconds", type=int, default=20)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        own_database(options.database, Path(folder)) as url,
    ):
        starts, began_at = measure(url, options.calls, options.seconds, Path(folder, "calls"))
    highest = max(
        bisect.bisect_left(starts, start + 1) - index for index, start in enumerate(starts)
    )
    average = sum(0 <= start - began_at < options.seconds for start in starts) / options.seconds
    print(
        f"{options.database}: limit {options.calls}/s, highest count in any second {highest}, "
        f"average {average:.1f}/s ({average / options.calls:.0%})"
    )
    return 0 if highest <= options.calls and average >= MIN_SHARE * options.calls else 1


if __name__ == "__main__":
    sys.exit(main())
