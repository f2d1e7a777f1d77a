"""The example with two shards, under traffic, through a move and the crash of one server."""

import secrets
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import sqlalchemy as sa

from examples.shards import analytics, moving, settings, shop
from pragmatic_ddd_app import Application, Router
from tests.examples.test_services_over_brokers import running
from tests.services.disposable import disposable
from tests.support import servers
from tests.support.databases import own_database
from tests.support.script import ROOT, child_environment
from tests.support.waiting import eventually

MOVED = "cart-moved"
PATIENCE_SECONDS = 90


def wait_until(condition):
    """Poll rarely, because most conditions read whole tables and would slow the workers."""

    def check():
        if condition():
            return True
        time.sleep(0.2)
        return False

    eventually(check, seconds=PATIENCE_SECONDS)


class Customers:
    """Adds numbered items to the carts, in one thread for each shard."""

    def __init__(self, shards):
        self.homes = {f"cart-{shard}{number}": shard for shard in shards for number in range(2)}
        self.homes[MOVED] = "a"
        self.confirmed = Counter()
        self.commits = Counter()
        self.failures = Counter()
        self._shards = shards
        self._locks = {cart_id: threading.Lock() for cart_id in self.homes}
        self._stopping = threading.Event()

    def route(self, cart_id, shard):
        """Send a cart's writes to a shard, or stop them with ``None``."""
        with self._locks[cart_id]:
            self.homes[cart_id] = shard

    @contextmanager
    def shopping(self):
        with ThreadPoolExecutor() as pool:
            threads = [pool.submit(self._shop, shard) for shard in self._shards]
            try:
                yield
            finally:
                self._stopping.set()
        for thread in threads:
            thread.result()

    def wait_for_items(self, cart_id, count):
        target = self.confirmed[cart_id] + count
        wait_until(lambda: self.confirmed[cart_id] >= target)

    def _shop(self, shard):
        pause_seconds = 0.0
        while not self._stopping.wait(pause_seconds):
            started = time.monotonic()
            for cart_id, lock in self._locks.items():
                with lock:
                    if self.homes[cart_id] == shard:
                        self._add_item(cart_id, shard)
            # On a loaded machine, a fixed rate would outrun the workers.
            pause_seconds = min(0.2 + 5 * (time.monotonic() - started), 3.0)

    def _add_item(self, cart_id, shard):
        try:
            number = self._shards[shard].execute(add_next_item, cart_id)
        except Exception:  # noqa: BLE001  # counted, and the test allows it only for shard b
            self.failures[shard] += 1
        else:
            self.confirmed[cart_id] = number
            self.commits[shard] += 1


def add_next_item(cart_id: str, session: sa.orm.Session) -> int:
    cart = session.get_one(shop.Cart, cart_id)
    cart.add_item(str(cart.item_count + 1))
    return cart.item_count


@pytest.fixture
def server_b(tmp_path):
    with disposable("mariadb", tmp_path / "mariadb") as server:
        yield server


@pytest.fixture
def environment(server_b, tmp_path, monkeypatch):
    """Point the example at new databases and topics, and return the variables for its workers."""
    with own_database("postgresql", tmp_path) as url_a, own_database("postgresql", tmp_path) as url:
        url_b = server_b.url.replace("mysql://", "mysql+pymysql://")
        name = f"shards-{secrets.token_hex(4)}"
        broker_url = f"rocketmq://{servers.rocketmq_name_server()}"
        monkeypatch.setattr(settings, "SHOP", name)
        monkeypatch.setattr(settings, "BROKER_URL", broker_url)
        monkeypatch.setattr(settings, "SHARD_URLS", {"a": url_a, "b": url_b})
        monkeypatch.setattr(settings, "ANALYTICS_URL", url)
        variables = child_environment(
            SHOP_NAME=name,
            BROKER_URL=broker_url,
            SHARD_A_URL=url_a,
            SHARD_B_URL=url_b,
            ANALYTICS_URL=url,
        )
        run_module("examples.shards.prepare", variables)
        yield variables


def run_module(module, environment):
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", module],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()


def worker(module, environment, log):
    app = f"examples.shards.{module}:create_app"
    return running(
        [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--app", app], environment, log
    )


def rows(app, query):
    with app.engine.connect() as connection:
        return connection.execute(query).all()


def by_cart(app, value, order):
    found = defaultdict(list)
    for cart_id, text in rows(app, sa.select(value.table.c.cart_id, value).order_by(order)):
        found[cart_id].append(text)
    return dict(found)


def reserved(shard):
    return by_cart(shard, shop.reservations.c.item, shop.reservations.c.position)


def recorded(consumer):
    return by_cart(consumer, analytics.activity.c.action, analytics.activity.c.id)


def items(shard):
    """Return what was committed, including a commit whose confirmation the crash cut off."""
    counts = rows(shard, sa.select(shop.Cart.id, shop.Cart.item_count))
    return {cart_id: [str(index + 1) for index in range(count)] for cart_id, count in counts}


def total(lists):
    return sum(map(len, lists.values()))


def timeline(app):
    return app.history.timeline("shop.cart", MOVED, limit=10_000)


def has_failed_delivery(app):
    return any(delivery.failures for event in timeline(app).events for delivery in event.deliveries)


def alter_reservations(shard, change):
    with shard.engine.begin() as connection:
        connection.exec_driver_sql(f"ALTER TABLE reservations {change}")


@pytest.fixture
def checks(monkeypatch):
    """Record each time that a move checks whether it can continue."""
    calls = []
    stored_ids = moving.stored_ids

    def record(cart_id, shard):
        calls.append(cart_id)
        return stored_ids(cart_id, shard)

    monkeypatch.setattr(moving, "stored_ids", record)
    # The test holds the move up with three of its own waits, and then starts a worker.
    monkeypatch.setattr(moving, "TIMEOUT_SECONDS", 4 * PATIENCE_SECONDS)
    return calls


def finishes(move, checks):
    """Return whether a move ends, instead of checking the present state and waiting on."""
    # The first check may have begun earlier, and only the third shows that the second has failed.
    enough = len(checks) + 3
    wait_until(lambda: move.done() or len(checks) >= enough)
    return move.done()


@pytest.mark.service("postgresql", "mariadb", "rocketmq")
@pytest.mark.timeout(600)
def test_a_move_and_a_crash_lose_reorder_and_misplace_no_event(
    environment, server_b, checks, tmp_path
):
    with ExitStack() as stack:
        shards = {shard: shop.create_shard(shard) for shard in settings.SHARD_URLS}
        old, new = shards.values()
        consumer = analytics.create_app()
        for app in (old, new, consumer):
            stack.callback(app.engine.dispose)
            stack.enter_context(app)
        for shard in shards:
            log = tmp_path / f"{shard}.log"
            stack.enter_context(worker("shop", environment | {"SHARD": shard}, log))
        customers = Customers(shards)
        for cart_id, shard in customers.homes.items():
            shards[shard].execute(shop.open_cart, cart_id)
        [timer] = timeline(old).timers
        alter_reservations(old, f"ADD CONSTRAINT fault CHECK (cart_id <> '{MOVED}' OR item <> '2')")

        def move():
            customers.route(MOVED, None)
            moving.move_cart(MOVED, old, new, [consumer])
            customers.route(MOVED, "b")

        with customers.shopping(), ThreadPoolExecutor() as pool:
            customers.wait_for_items(MOVED, 3)
            wait_until(lambda: has_failed_delivery(old))

            # The move meets a retry in the old shard, and then a consumer that is not running.
            moved = pool.submit(move)
            assert not finishes(moved, checks), "the move has left a retry behind"
            alter_reservations(old, "DROP CONSTRAINT fault")
            wait_until(lambda: len(moving.handled_ids(MOVED, old)) == timeline(old).total)
            assert not finishes(moved, checks), "the move has not waited for the other service"
            stack.enter_context(worker("analytics", environment, tmp_path / "analytics.log"))
            moved.result()
            assert timeline(old).timers == ()
            [moved_timer] = timeline(new).timers
            assert moved_timer.due_at == timer.due_at
            customers.wait_for_items(MOVED, 2)
            assert not customers.failures

            server_b.kill()
            wait_until(lambda: customers.failures["b"])
            commits_before_the_crash = customers.commits["a"]
            customers.wait_for_items("cart-a0", 5)
            newest = str(customers.confirmed["cart-a0"])
            wait_until(lambda: newest in reserved(old).get("cart-a0", ()))
            wait_until(lambda: f"added {newest}" in recorded(consumer).get("cart-a0", ()))
            commits_during_the_outage = customers.commits["a"] - commits_before_the_crash
            server_b.start()
            customers.wait_for_items(MOVED, 2)

        committed = items(old) | items(new)
        wait_until(
            lambda: (
                total(recorded(consumer)) >= total(committed)
                and total(reserved(old)) + total(reserved(new)) >= total(committed)
            )
        )
        expected = {
            cart_id: [f"added {item}" for item in added] for cart_id, added in committed.items()
        }
        assert recorded(consumer) == expected
        for shard, app in shards.items():
            own = {cart_id for cart_id, home in customers.homes.items() if home == shard}
            assert reserved(app) == {cart_id: committed[cart_id] for cart_id in own}
        for cart_id, count in customers.confirmed.items():
            assert len(committed[cart_id]) >= count
        assert set(customers.failures) == {"b"}
        versions = [event.aggregate_version for app in (old, new) for event in timeline(app).events]
        assert versions == sorted(set(versions))

        new.timers.fire([moved_timer.id])
        wait_until(lambda: recorded(consumer)[MOVED][-1] == "abandoned")
        remind_at = sa.select(shop.Cart.remind_at).where(shop.Cart.id == MOVED)
        wait_until(lambda: rows(new, remind_at) == [(None,)])

        print(
            f"{total(committed)} events in {len(committed)} carts; the moved cart had "
            f"{len(timeline(old).events)} of its {len(committed[MOVED])} in shard a; during the "
            f"outage, shard a committed {commits_during_the_outage} and "
            f"{customers.failures['b']} commands failed in shard b"
        )
        assert run_module("examples.shards.demo", environment) == ["added teapot", "added kettle"]


def test_a_move_counts_a_skipped_event_as_handled(tmp_path):
    router = Router()

    @router.subscriber("reservations")
    def reject(event: shop.ItemAdded) -> None:
        raise LookupError("out of stock")

    engine = sa.create_engine(f"sqlite:///{tmp_path}/shard.db")
    app = Application.service(
        "shard", engine, metadata=shop.Base.metadata, events=[shop.CartAbandoned], routers=[router]
    )
    shop.Base.metadata.create_all(engine)
    with app:
        app.execute(shop.open_cart, MOVED)
        app.execute(shop.add_item, MOVED, "teapot")
        wait_until(lambda: has_failed_delivery(app))
        assert moving.handled_ids(MOVED, app) == set()

        [message_id] = moving.stored_ids(MOVED, app)
        app.subscribers.named("reservations").skip([message_id], by="test", reason="out of stock")

        assert moving.handled_ids(MOVED, app) == {message_id}
    engine.dispose()
