"""One pass: a service in new processes, on a new database.

The proxy and the server's counters stay in the calling process, so they cost the service no CPU.
"""

import functools
import gc
import multiprocessing
import os
import traceback
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection

import attrs

from tests.benchmarks.topics import bench_topic
from tests.benchmarks.whole_path.phases import Load, Phases, Readings
from tests.benchmarks.whole_path.server import cpu_seconds_of, temporary_database
from tests.benchmarks.whole_path.services import Service, Setup
from tests.benchmarks.whole_path.worker import LocalWorker, SeparateWorker, serve_worker
from tests.support.brokers.catalogue import broker
from tests.support.costs.databases import BenchError
from tests.support.costs.proxy import CountingProxy, MysqlParser, PostgresqlParser

_PARSERS = {"postgresql": PostgresqlParser, "mariadb": MysqlParser, "mysql": MysqlParser}
_WEB_ROLES = "write"
_WORKER_ROLES = "relay,consume"  # those of "pragmatic-ddd run"
_READ_COUNTERS = "read counters"
# This saves seconds of imports in every pass.
_PRELOADED = [
    __name__,  # the others need the peers' environment
    f"{__package__}.comparison",
    "faststream_outbox",
]


@attrs.frozen(kw_only=True)
class Variant:
    """The servers, the network and the deployment, and the contenders that run on them."""

    contenders: Mapping[str, type[Service]]
    database: str = "postgresql"
    has_rocketmq: bool = False
    separate_workers: int = 0
    delay_seconds: float = 0.0


def run_pass(
    variant: Variant, server_url: str, contender: str, load: Load, *, counted: bool
) -> Readings:
    """Return the figures. It uses the proxy only if ``counted``, or for the variant's delay."""
    with ExitStack() as stack:
        database = stack.enter_context(temporary_database(server_url))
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
        if variant.database != "postgresql":
            url = url.update_query_dict({"ssl_disabled": "true"})

        def read_counters() -> Readings:
            counts = proxy.counts() if proxy else {}
            return counts | {"server_cpu_ms": 1000 * database.cpu_seconds()}

        setup = Setup(
            url=url,
            aggregates=load.backlog // 2,
            subscribers=load.subscribers,
            arguments=rocketmq_arguments(stack) if variant.has_rocketmq else {},
        )
        return _run_processes(
            variant.contenders[contender],
            setup,
            load,
            read_counters,
            separate_workers=variant.separate_workers,
        )


def rocketmq_arguments(stack: ExitStack) -> dict[str, object]:
    lane = stack.enter_context(bench_topic("rocketmq"))
    return {"broker": broker("rocketmq").url, "topic": lane.topic, "group": lane.group}


def _run_processes(
    service: type[Service],
    setup: Setup,
    load: Load,
    read_counters: Callable[[], Readings],
    *,
    separate_workers: int,
) -> Readings:
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    with ExitStack() as stack:

        def start(target: Callable[..., None], setup: Setup, *pipes: Connection) -> int:
            process = context.Process(target=target, args=(service, setup, *pipes))
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            for child_pipe in pipes:
                child_pipe.close()  # so that the end of one process is noticed by the other
            return process.pid

        worker_pids = []
        command_writers = []
        report_readers = []
        for _ in range(separate_workers):
            command_reader, command_writer = context.Pipe(duplex=False)
            report_reader, report_writer = context.Pipe(duplex=False)
            worker_setup = _with_roles(setup, _WORKER_ROLES)
            worker_pids.append(start(_run_worker, worker_setup, command_reader, report_writer))
            command_writers.append(command_writer)
            report_readers.append(report_reader)
        if separate_workers:
            setup = _with_roles(setup, _WEB_ROLES)
        pipe, child_pipe = context.Pipe()
        stack.enter_context(pipe)
        worker_pipes = [*command_writers, *report_readers]
        start(functools.partial(_run_phases, load), setup, child_pipe, *worker_pipes)
        while (message := pipe.recv()) == _READ_COUNTERS:
            worker_cpu_seconds = sum(map(cpu_seconds_of, worker_pids))
            pipe.send(read_counters() | {"worker_cpu_ms": 1000 * worker_cpu_seconds})
    if isinstance(message, BenchError):
        raise message
    return message


def _with_roles(setup: Setup, roles: str) -> Setup:
    return attrs.evolve(setup, arguments={**setup.arguments, "roles": roles})


def _run_phases(
    load: Load,
    service_class: type[Service],
    setup: Setup,
    pipe: Connection,
    *worker_pipes: Connection,
) -> None:
    def read_counters() -> Readings:
        pipe.send(_READ_COUNTERS)
        return pipe.recv()

    _prepare_process()
    try:
        service = service_class(setup)
        if workers := len(worker_pipes) // 2:
            worker = SeparateWorker(commands=worker_pipes[:workers], reports=worker_pipes[workers:])
        else:
            worker = LocalWorker(service)
        pipe.send(Phases(service, worker, load, read_counters).run())
    except Exception:  # noqa: BLE001  # the parent raises it
        pipe.send(BenchError(f"{service_class.__name__} failed:\n{traceback.format_exc()}"))
    finally:
        os._exit(0)  # the worker's threads are still running


def _run_worker(service_class: type[Service], setup: Setup, *pipes: Connection) -> None:
    _prepare_process()
    try:
        serve_worker(service_class(setup), *pipes)
    except Exception:  # noqa: BLE001  # the pass fails when it notices the end of this process
        traceback.print_exc()
    finally:
        os._exit(0)


def _prepare_process() -> None:
    os.environ.update(PGSSLMODE="disable", PGGSSENCMODE="disable")  # the proxy reads the requests
    gc.freeze()  # no contender pays for collecting the modules of the others
