"""The programs of ``test_metrics.py``."""

import datetime as dt
import os

from prometheus_client import CollectorRegistry

from pragmatic_ddd.ports import Backlog, PublishPath
from pragmatic_ddd.ports.deliveries import SubscriberBacklog
from pragmatic_ddd_prometheus import PrometheusMetrics


def remove_a_subscriber():
    state = {"group": "shop", "pending": 0, "retrying": 0, "oldest_pending_age": dt.timedelta()}
    for outbox, failed, names in [
        ("other", 7, ["removed"]),
        ("default", 9, ["kept", "removed"]),
        ("default", 5, ["kept"]),
    ]:
        metrics = PrometheusMetrics(outbox=outbox)
        if os.fork() == 0:
            state.update(failed=failed, paused=True)
            backlogs = [SubscriberBacklog(name=name, **state) for name in names]
            metrics.subscriber_backlogs("shop", backlogs)
            os._exit(0)
        os.wait()
    print(metrics.exposition()[0].decode())


def count_in_three_processes():
    metrics = PrometheusMetrics()
    metrics.published("paid", PublishPath.EAGER)
    for pending in (9, 5):
        if os.fork() == 0:
            for recorder in (metrics, PrometheusMetrics(CollectorRegistry()), metrics):
                recorder.published("paid", PublishPath.EAGER)
            age = dt.timedelta()
            backlog = Backlog(pending=pending, processing=0, failed=0, oldest_unsent_age=age)
            metrics.backlog(backlog)
            metrics.relay_round_finished()
            os._exit(0)
        os.wait()
    print(metrics.exposition()[0].decode())
