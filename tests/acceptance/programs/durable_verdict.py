"""Each program patches a bug into the library, and runs a durable fault scenario."""

import runpy
import secrets
import sys

from pragmatic_ddd.application.durable.call_results import Succeeded
from pragmatic_ddd.application.durable.processing import _Attempt
from pragmatic_ddd_sqlalchemy.deliveries import appending
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore as Store
from tests.acceptance.faults.durable import part


def lost(folder):
    store_and_claim = Store.store_and_claim
    Store.store_and_claim = lambda self, events, requests: store_and_claim(
        self, [event for event in events if event.message.aggregate_id != "3"], requests
    )
    _run(folder)


def applied_twice(folder):
    record_success = _Attempt._record_success
    _Attempt._record_success = lambda self, call, events, earlier_ends, _: record_success(
        self, call, events, earlier_ends, Succeeded.UNMARKED
    )
    Store.complete_in = lambda *_: None
    Store.complete = lambda self, claimed: self._write(
        lambda connection, _: self._queues.complete(connection, claimed)
    )
    _run(folder)


def overtaken(folder):
    appending._queue_key = lambda *_: secrets.token_hex(16)
    _run(folder)


def blocked_others(folder):
    appending._queue_key = lambda group, subscription, message: subscription.subscriber
    _run(folder)


def _run(folder):
    part._PATIENCE_SECONDS = 30
    sys.argv[1:] = [f"--folder={folder}", "kill_after_single_commit-sqlite-sync-local"]
    runpy.run_module("tests.acceptance.faults.durable", run_name="__main__")
