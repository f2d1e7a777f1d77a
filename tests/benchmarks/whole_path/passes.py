"""One pass: a service in a new process, on a new database.

The proxy and the server's counters stay in the calling process, so they cost the service no CPU.
"""

import gc
import multiprocessing
import os
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection

import attrs

from tests.acceptance.brokers.catalogue import broker
from tests.benchmarks.databases import BenchError
from tests.benchmarks.topics import bench_topic
from tests.benchmarks.whole_path.phases import Load, Phases, Readings
from tests.benchmarks.whole_path.proxy import CountingProxy, MysqlParser, PostgresqlParser
from tests.benchmarks.whole_path.server import temporary_database
from tests.benchmarks.whole_path.services import Service, Setup

_PARSERS = {"postgresql": PostgresqlParser, "mariadb": MysqlParser}
_READ_COUNTERS = "read counters"
# This saves seconds of imports in every pass.
_PRELOADED = [f"{__package__}.comparison", "tests.benchmarks.durable_peers", "faststream_outbox"]


@attrs.frozen(kw_only=True)
class Variant:
    """The servers and the network, and the contenders that run on them."""

    contenders: Mapping[str, type[Service]]
    database: str = "postgresql"
    has_rocketmq: bool = False
    delay_seconds: float = 0.0


def run_pass(variant: Variant, contender: str, load: Load, *, counted: bool) -> Readings:
    """Return the figures. It uses the proxy only if ``counted``, or for the variant's delay."""
    with ExitStack() as stack:
        database = stack.enter_context(temporary_database(variant.database))
        url = database.url
        proxy = None
        if counted or variant.delay_seconds:
            proxy = CountingProxy(
                (url.host, url.port),
                new_parser=_PARSERS[variant.database],
                delay_seconds=variant.delay_seconds,
            )
            stack.enter_context(proxy)
            url = url.set(host="127.0.0.1", port=proxy.port)
        if variant.database == "mariadb":
            url = url.update_query_dict({"ssl_disabled": "true"})

        def read_counters() -> Readings:
            counts = proxy.counts() if proxy else {}
            return counts | {"server_cpu_ms": 1000 * database.cpu_seconds()}

        setup = Setup(
            url=url,
            aggregates=load.backlog // 2,
            subscribers=load.subscribers,
            arguments=_rocketmq_arguments(stack) if variant.has_rocketmq else {},
        )
        return _run_process(variant.contenders[contender], setup, load, read_counters)


def _rocketmq_arguments(stack: ExitStack) -> dict[str, object]:
    lane = stack.enter_context(bench_topic("rocketmq"))
    return {
        "broker": broker("rocketmq").url,
        "topic": lane.topic,
        "group": lane.group,
        "settings": {"rocketmq.sender": "builtin"},
    }


def _run_process(
    service: type[Service], setup: Setup, load: Load, read_counters: Callable[[], Readings]
) -> Readings:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_serve, args=(service, setup, load, child_pipe))
    process.start()
    child_pipe.close()
    try:
        while (message := pipe.recv()) == _READ_COUNTERS:
            pipe.send(read_counters())
    finally:
        process.kill()
        process.join()
        pipe.close()
    if isinstance(message, BenchError):
        raise message
    return message


def _serve(service: type[Service], setup: Setup, load: Load, pipe: Connection) -> None:
    def read_counters() -> Readings:
        pipe.send(_READ_COUNTERS)
        return pipe.recv()

    os.environ.update(PGSSLMODE="disable", PGGSSENCMODE="disable")  # the proxy reads the requests
    gc.freeze()  # no contender pays for collecting the modules of the others
    try:
        pipe.send(Phases(service(setup), read_counters).run(load))
    except Exception:  # noqa: BLE001  # the parent raises it
        pipe.send(BenchError(f"{service.__name__} failed:\n{traceback.format_exc()}"))
    finally:
        os._exit(0)  # the worker's threads are still running
