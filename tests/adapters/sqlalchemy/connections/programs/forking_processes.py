"""The programs of ``test_forking_processes.py``."""

import atexit
import multiprocessing
import os
import signal
import sys
import threading
import time

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections import forking
from tests.adapters.sqlalchemy.connections.process_shop import ProcessShop
from tests.support.forked import exit_codes, in_child
from tests.support.outbox_builders import a_message, eventually, push, seconds

shop = ProcessShop(
    pause_seconds=float(os.environ["PAUSE"]), shutdown_seconds=float(os.environ["SHUTDOWN"])
)
eager = shop.eager


def push_some(prefix, count):
    for number in range(count):
        push(eager, a_message(f"{prefix}-{number}", of=f"{prefix}-{number}"))


def fork_workers():
    push_some("parent", 5)
    assert eager.wait_until_idle(seconds(20))
    parents = shop.connection_ids()

    def work():
        prefix = f"child-{os.getpid()}"
        shop.store.store([a_message(f"{prefix}-left")])
        push_some(prefix, 10)
        assert not shop.connection_ids() & parents
        begun = time.monotonic()
        assert eager.shutdown()
        assert time.monotonic() - begun < 20

    print(exit_codes([in_child(work) for _ in range(3)]))
    push_some("parent again", 5)
    assert eager.wait_until_idle(seconds(20))


def fork_while_publishing():
    is_over = threading.Event()
    pushed = [0, 0]

    def be_busy(number):
        while not is_over.is_set():
            push_some(f"parent-{number}-{pushed[number]}", 1)
            pushed[number] += 1

    def work():
        push_some(f"child-{os.getpid()}", 5)
        assert eager.shutdown()

    threads = [threading.Thread(target=be_busy, args=(number,)) for number in range(2)]
    for thread in threads:
        thread.start()
    children = []
    for _ in range(6):
        before = sum(pushed)
        eventually(lambda before=before: sum(pushed) > before)
        children.append(in_child(work))
    print(exit_codes(children))
    is_over.set()
    for thread in threads:
        thread.join()
    assert eager.shutdown()
    print(sum(pushed))


def fork_while_connecting(moment):
    is_connecting, is_forking, has_forked = (threading.Event() for _ in range(3))
    connected = []

    def take_long(*_):
        is_connecting.set()
        is_forking.wait(30)
        has_forked.wait(0.5)  # OpenSSL, or SQLAlchemy, has a lock that a child inherits
        connected.append(True)

    sa.event.listen(shop.engine, moment, take_long)
    connecting = threading.Thread(target=lambda: shop.engine.connect().close())
    connecting.start()
    is_connecting.wait()
    # The first is called before those that were there before, the second after them.
    os.register_at_fork(before=is_forking.set, after_in_parent=has_forked.set)
    print(exit_codes([in_child(lambda: push_some("child", int(bool(connected))))]))
    connecting.join()


def fork_while_a_thread_needs_two_connections():
    forking._MAX_WAIT_SECONDS = 30
    is_held, is_forking = threading.Event(), threading.Event()

    def hold_two():
        with shop.engine.connect():
            is_held.set()
            is_forking.wait()
            end = time.monotonic() + 0.5
            while time.monotonic() < end:  # at some of these the fork waits already
                with shop.engine.connect():
                    time.sleep(0.001)

    holder = threading.Thread(target=hold_two)
    holder.start()
    is_held.wait()
    os.register_at_fork(before=is_forking.set)  # called before those that were there before
    begun = time.monotonic()
    print(exit_codes([in_child(lambda: push_some("child", 1))]))
    assert time.monotonic() - begun < 25
    holder.join()


def crash():
    push_some("m", 49)
    assert eager.wait_until_idle(seconds(40))
    shop.broker.pause_seconds = 3600
    begun = shop.broker.begun
    push_some("hung", 1)
    eventually(lambda: shop.broker.begun > begun)  # only then is the row certain to be claimed
    os._exit(0)


def use_multiprocessing(method):
    push_some("parent", 5)
    context = multiprocessing.get_context(method)
    children = [context.Process(target=push_some, args=(f"child {n}", 30)) for n in range(2)]
    for child in children:
        child.start()
    for child in children:
        child.join(40)
    print([child.exitcode for child in children])


def end_normally():
    push_some("m", 40)


def end_by_exit():
    push_some("m", 40)
    sys.exit(3)


def end_by_exception():
    push_some("m", 40)
    raise ZeroDivisionError


def exit_in_a_thread():
    push_some("m", 40)
    threading.Thread(target=sys.exit).start()


def end_while_threads_push():
    push_some("m", 40)

    def keep_pushing():
        for number in range(10**6):
            push_some(f"daemon-{number}", 1)
            time.sleep(0.05)  # SQLite's write lock is not fair: a tight loop starves other writers

    threading.Thread(target=keep_pushing, daemon=True).start()
    eventually(lambda: shop.broker.begun > 3)


def shut_down_twice():
    push_some("m", 40)
    eager.shutdown()
    eager.shutdown()


def shut_down_at_exit():
    push_some("m", 40)
    atexit.register(eager.shutdown)


def shut_down_in_two_threads():
    push_some("m", 40)
    threads = [threading.Thread(target=eager.shutdown) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def terminate_twice():
    push_some("m", 40)

    def terminate(*_, longest_call=shop.broker.longest_call):
        # The interrupted transaction may block the workers, so this wait is expected to time out.
        shop.broker.longest_call = seconds(0.1)
        eager.shutdown()
        shop.broker.longest_call = longest_call
        sys.exit(0)

    signal.signal(signal.SIGTERM, terminate)
    threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGTERM)).start()
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGTERM)).start()
    push_some("more", 10**6)
