"""The failovers. Each starts its own replicated server, and uses a shared one for the rest."""

import secrets
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.acceptance.faults.durable.part import LOCAL, Case
from tests.acceptance.faults.replicas.broker_run import BrokerRun
from tests.acceptance.faults.replicas.local_run import LocalRun
from tests.acceptance.faults.replicas.local_service import LocalService
from tests.acceptance.faults.replicas.service import Service
from tests.services import service as servers
from tests.services.mariadb_replica import ReplicatedMariaDb, replicated_mariadb
from tests.services.postgresql_standby import ReplicatedPostgreSql, replicated_postgresql
from tests.services.rocketmq_controller import ReplicatedRocketMq, replicated_rocketmq
from tests.support.brokers.catalogue import broker
from tests.support.databases import own_database

Scenario = Callable[[Case, Path, ExitStack], dict[str, Any]]

# The library terminates a session whose commit has waited for 15 s. Its retries need time too.
_CUT_OFF_SECONDS = 45
# Within outbox.grace (30 s). After that, the relay could take a row over before the eager publisher
# writes a wrong result to it, which would hide the bug.
_LOCAL_CUT_OFF_SECONDS = 20


def kill_master(case: Case, folder: Path, stack: ExitStack) -> dict[str, Any]:
    """Kill RocketMQ's master, and restart it once its successor carries the traffic."""
    run, cluster, master = _start_on_replicated_broker(case, folder, stack)
    master.kill()
    cluster.wait_for_new_master(master)
    run.wait_for_recovery()
    master.start()
    cluster.wait_until_in_sync()
    return run.finish()


def freeze_master(case: Case, folder: Path, stack: ExitStack) -> dict[str, Any]:
    """Freeze RocketMQ's master. It wakes up with unread requests, unaware of its successor."""
    run, cluster, master = _start_on_replicated_broker(case, folder, stack)
    with master.frozen():
        cluster.wait_for_new_master(master)
        run.wait_for_recovery()
    cluster.wait_until_in_sync()
    return run.finish()


def promote(case: Case, folder: Path, stack: ExitStack) -> dict[str, Any]:
    """Cut the primary database off from its replica, then kill it and promote the replica."""
    database = _start_replicated_database(case, folder, stack)
    run = _create_run(case, folder, stack, database.url, broker(case.broker).url)
    run.start()
    database.cut_off()
    time.sleep(_CUT_OFF_SECONDS)
    database.fail_over()
    run.wait_for_recovery()
    return run.finish()


def promote_one_process(case: Case, folder: Path, stack: ExitStack) -> dict[str, Any]:
    """Like ``promote``, but without a broker. One process commits and handles everything."""
    return _promote_without_broker(case, folder, stack, has_worker=False)


def promote_with_worker(case: Case, folder: Path, stack: ExitStack) -> dict[str, Any]:
    """Like ``promote``, but without a broker. One process commits, and another is the worker."""
    return _promote_without_broker(case, folder, stack, has_worker=True)


SCENARIOS: dict[str, Scenario] = {
    scenario.__name__: scenario
    for scenario in (kill_master, freeze_master, promote, promote_one_process, promote_with_worker)
}


def _promote_without_broker(
    case: Case, folder: Path, stack: ExitStack, *, has_worker: bool
) -> dict[str, Any]:
    if (case.style, case.broker) != ("sync", LOCAL):
        raise ValueError(f"expected a run that ends in sync-{LOCAL}, got {case}")
    database = _start_replicated_database(case, folder, stack)
    service = LocalService(database_url=database.url, folder=folder, cut_off=database.cut_off)
    run = LocalRun(service, has_worker=has_worker)
    stack.callback(run.close)
    run.prepare()
    run.start()
    run.cut_off_after_a_commit()
    time.sleep(_LOCAL_CUT_OFF_SECONDS)
    database.fail_over()
    run.wait_for_recovery()
    return run.finish()


def _start_replicated_database(
    case: Case, folder: Path, stack: ExitStack
) -> ReplicatedPostgreSql | ReplicatedMariaDb:
    if case.database == "postgresql":
        return stack.enter_context(replicated_postgresql(folder))
    if case.database == "mariadb":
        return stack.enter_context(replicated_mariadb(folder))
    raise ValueError(f"expected postgresql or mariadb, got {case.database}")


def _start_on_replicated_broker(
    case: Case, folder: Path, stack: ExitStack
) -> tuple[BrokerRun, ReplicatedRocketMq, servers.Service]:
    cluster = stack.enter_context(replicated_rocketmq(folder))
    database_url = stack.enter_context(own_database(case.database, folder))
    run = _create_run(case, folder, stack, database_url, cluster.url)
    cluster.wait_for_topic(run.service.topic)
    run.start()
    master = cluster.master()
    assert master is not None
    return run, cluster, master


def _create_run(
    case: Case, folder: Path, stack: ExitStack, database_url: str, broker_url: str
) -> BrokerRun:
    if case.broker == LOCAL:
        raise ValueError(f"expected a broker for {case.scenario}, got {LOCAL}")
    service = Service(
        database_url=database_url,
        broker_url=broker_url,
        topic=f"replicas-{secrets.token_hex(6)}",
        is_async=case.style == "async",
    )
    run = BrokerRun(service, folder)
    stack.callback(run.close)
    run.prepare()
    return run
