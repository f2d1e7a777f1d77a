"""The goal for each figure, and the threshold that it must meet, if any."""

from collections.abc import Mapping

import attrs


@attrs.frozen(kw_only=True)
class Mark:
    """The target of one figure.

    Attributes:
        bound: The required minimum or maximum, or ``None`` if only the goal applies.
        goal: A value that is desirable but not required.
        is_most: Whether smaller is better.
    """

    bound: float | None
    goal: float
    is_most: bool

    def is_met_by(self, value: float) -> bool:
        return self.bound is None or self._reaches(value, self.bound)

    def is_goal_met_by(self, value: float) -> bool:
        return self._reaches(value, self.goal)

    def __str__(self) -> str:
        operator = "≤" if self.is_most else "≥"
        if self.bound is None:
            return f"({operator} {self.goal:g})"
        return f"{operator} {self.bound:g} ({self.goal:g})"

    def _reaches(self, value: float, target: float) -> bool:
        return value <= target if self.is_most else value >= target


def _at_least(bound: float, goal: float) -> Mark:
    return Mark(bound=bound, goal=goal, is_most=False)


def _at_most(bound: float, goal: float) -> Mark:
    return Mark(bound=bound, goal=goal, is_most=True)


def _goal_at_least(goal: float) -> Mark:
    return Mark(bound=None, goal=goal, is_most=False)


def _goal_at_most(goal: float) -> Mark:
    return Mark(bound=None, goal=goal, is_most=True)


MARKS: Mapping[str, Mark] = {
    "store_overhead.postgresql": _at_most(1.65, 1.45),
    "relay_vs_handwritten.postgresql": _at_least(0.70, 1.00),
    "relay_vs_handwritten.mariadb": _at_least(0.60, 0.90),
    "application_vs_by_hand": _at_least(0.95, 1.00),
    "metrics_overhead": _at_most(1.10, 1.05),
    "hot_1_vs_unique": _at_least(0.80, 0.95),
    "hot_100_vs_unique": _at_least(0.80, 0.95),
    "purge_vs_drain": _at_least(1.00, 2.00),
    "postponed_vs_clean": _at_least(0.80, 0.95),
    "sent_1m_vs_empty": _at_least(0.90, 0.95),
    "status_1m_vs_100k": _at_most(2, 1.2),
    "notify_vs_poll_p50": _at_most(0.05, 0.02),
    "eager_updates_per_event": _at_most(1.2, 1.0),
    "rss_growth_mb_1m": _at_most(30, 10),
    "statements_per_round.postgresql": _at_most(4, 3),
    "statements_per_round.mariadb": _at_most(6, 5),
    "statements_per_round.with_failures": _at_most(7, 7),
    "rocketmq_builtin_vs_native": _at_least(2.5, 4),
    "broker_vs_handwritten.kafka": _at_least(0.80, 1.00),
    "broker_vs_handwritten.rabbitmq": _at_least(0.80, 1.00),
    "broker_vs_handwritten.rocketmq_grpc": _at_least(0.80, 1.00),
    "broker_vs_handwritten.redis": _at_least(0.80, 1.00),
    "broker_hot_1_vs_unique.rocketmq": _at_least(0.60, 0.90),
    "broker_hot_1_vs_unique.redis": _at_least(0.60, 0.90),
    "consumer_vs_handwritten.kafka": _at_least(0.70, 0.90),
    "consumer_vs_handwritten.redis": _at_least(0.70, 0.90),
    "durable_vs_inbox.single": _at_least(0.75, 0.90),
    "durable_vs_inbox.batch_100": _at_least(6, 10),
    "durable_vs_inbox.slow_handler": _at_least(4, 6),
    "durable_vs_inbox_rocketmq.single": _at_least(0.75, 0.90),
    "durable_vs_inbox_rocketmq.batch_100": _at_least(4, 6),
    "timers_1m_vs_empty": _at_least(0.90, 0.95),
    "whole_path.postgresql.round_trips": _at_most(16, 13.5),
    "whole_path.postgresql.cpu_vs_procrastinate": _goal_at_most(1),
    "whole_path.postgresql.latency_vs_procrastinate": _goal_at_most(1.1),
    "whole_path.postgresql.rate_at_100": _goal_at_least(98),
    "whole_path.postgresql.cpu_at_100_vs_procrastinate": _goal_at_most(1),
    "whole_path.postgresql.latency_at_100_vs_procrastinate": _goal_at_most(1.3),
    "whole_path.postgresql.drain_vs_procrastinate": _goal_at_least(1.8),
    "whole_path.postgresql.idle_statements_per_second": _at_most(7, 6.1),
    "whole_path.postgresql.batches.drain_vs_pgqueuer": _at_least(1.5, 2.5),
    "whole_path.postgresql.batches.drain_cpu_vs_pgqueuer": _at_most(0.5, 0.3),
    "whole_path.jobs.cpu_vs_procrastinate": _goal_at_most(1),
    "whole_path.mariadb.round_trips": _at_most(20, 17.5),
    "whole_path.mariadb.rate_at_100": _goal_at_least(98),
    "whole_path.mariadb.idle_statements_per_second": _at_most(12.3, 12),
    "whole_path.mysql.round_trips": _at_most(20, 17.5),
    "whole_path.mysql.idle_statements_per_second": _at_most(12.3, 12),
    "whole_path.worker.latency_ms": _at_most(100, 80),
    "whole_path.worker_mariadb.latency_ms": _at_most(100, 80),
    "jobs.postgresql.tasks.rate_vs_oban": _goal_at_least(1),
    "jobs.postgresql.tasks.rate_vs_pgqueuer": _goal_at_least(0.9),
    "jobs.postgresql.tasks.cpu_vs_oban": _goal_at_most(1),
    "jobs.postgresql.tasks.memory_mib": _at_most(110, 110),
    "jobs.postgresql.threads.rate_vs_celery": _at_least(1.5, 1.5),
    "jobs.postgresql.threads.memory_mib": _at_most(110, 110),
    "jobs.postgresql.slow.rate_vs_pgqueuer": _at_least(0.6, 0.6),
    "jobs.postgresql.pause.wait_vs_procrastinate": _at_most(2, 2),
    "jobs.postgresql.bulk.wait_ms": _at_most(300, 300),
    "jobs.postgresql.large.memory_mib": _at_most(110, 110),
}


def missed(figures: Mapping[str, float]) -> list[str]:
    """Describe each figure that misses its threshold."""
    return [
        f"{key} is {figures[key]:g}, expected {mark}"
        for key, mark in MARKS.items()
        if key in figures and not mark.is_met_by(figures[key])
    ]
