"""Puts the package on a simulated clock, for the tests that ask for it."""

import functools
import importlib
import logging
import pkgutil
import time
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from pragmatic_ddd.application import durable
from pragmatic_ddd.application.background import periodic
from pragmatic_ddd.application.background.polling import PollInterval
from pragmatic_ddd.application.durable import (
    claim_timetable,
    completions,
    isolation,
    late_calls,
    loop_watch,
    monitor,
    scheduler,
    supervision,
)
from pragmatic_ddd.ports import deliveries
from tests.unit.application.durable import primitives
from tests.unit.application.durable.harness import Harness
from tests.unit.application.durable.simulation import Simulation

_PACKAGE = durable.__name__
_MODULES_THAT_TAKE_A_CLOCK = ("handler_outages", "rate_limiter")
_MODULES = [
    importlib.import_module(f"{_PACKAGE}.{module.name}")
    for module in pkgutil.iter_modules(durable.__path__)
    if module.name not in _MODULES_THAT_TAKE_A_CLOCK
]
_MODULES_WITH_A_CLOCK = [module for module in _MODULES if getattr(module, "time", None) is time]


@pytest.fixture
def simulation(monkeypatch, caplog):
    """Also limits ``caplog`` to the package's warnings in this test, whatever others have left."""

    def is_own(record):
        return record.name.startswith(_PACKAGE) and simulation.is_own_thread()

    simulation = Simulation()
    _replace_clocks(monkeypatch, simulation)
    _replace_threads(monkeypatch, simulation)
    caplog.set_level(logging.WARNING, _PACKAGE)
    handler = caplog.handler
    handler.addFilter(is_own)
    yield simulation
    handler.removeFilter(is_own)
    simulation.end()


@pytest.fixture
def harness(simulation, monkeypatch):
    harness = Harness(simulation)
    monkeypatch.setattr(scheduler, "call_before_thread_pools_close", harness.exit_hooks.append)
    return harness


def _replace_clocks(monkeypatch, simulation):
    for module in (*_MODULES_WITH_A_CLOCK, periodic, deliveries):
        monkeypatch.setattr(module, "time", simulation)
    # These classes have bound the real clock as a default, when they were imported.
    task = functools.partial(periodic.PeriodicTask, monotonic=simulation.monotonic)
    monkeypatch.setattr(loop_watch, "PeriodicTask", task)
    monkeypatch.setattr(monitor, "PeriodicTask", task)
    poll_interval = functools.partial(PollInterval, monotonic=simulation.monotonic)
    monkeypatch.setattr(claim_timetable, "PollInterval", poll_interval)
    probe = loop_watch._Probe
    monkeypatch.setattr(loop_watch, "_Probe", lambda: probe(sent_at=simulation.now))


def _replace_threads(monkeypatch, simulation):
    thread = functools.partial(primitives.SimulatedThread, simulation)
    for module in (scheduler, late_calls, periodic):
        monkeypatch.setattr(module, "JoinableThread", thread)
    locks = SimpleNamespace(Lock=lambda: primitives.SimulatedLock(simulation))
    for module in (scheduler, isolation):
        monkeypatch.setattr(module, "threading", locks)
    monkeypatch.setattr(scheduler, "WakeUp", lambda: primitives.SimulatedWakeUp(simulation))
    monkeypatch.setattr(completions, "ReusedThreads", lambda: primitives.SimulatedPool(simulation))
    monkeypatch.setattr(supervision, "start_thread", simulation.start_thread)
    monkeypatch.setattr(supervision, "watchdog", lambda: primitives.SimulatedWatchdog(simulation))

    def wait_for_futures(futures, seconds):
        simulation.wait(lambda: all(future.done() for future in futures), seconds)

    futures = SimpleNamespace(Future=Future, wait=wait_for_futures)
    monkeypatch.setattr(supervision, "concurrent", SimpleNamespace(futures=futures))

    def new_runner(name, tasks):
        runner = periodic.PeriodicRunner(name, tasks)
        runner._wake_up = primitives.SimulatedWakeUp(simulation)
        return runner

    monkeypatch.setattr(loop_watch, "PeriodicRunner", new_runner)
    monkeypatch.setattr(monitor, "PeriodicRunner", new_runner)
    tasks = SimpleNamespace(current_task=lambda loop: loop.blocking_task)
    monkeypatch.setattr(loop_watch, "asyncio", tasks)
