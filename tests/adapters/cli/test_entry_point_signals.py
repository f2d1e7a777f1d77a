"""The script leaves SIGTERM alone, unless it is a container's PID 1."""

import signal
from types import SimpleNamespace

from pragmatic_ddd_cli import entry_point


def test_another_process_keeps_its_handler(monkeypatch):
    monkeypatch.setattr(entry_point, "os", SimpleNamespace(getpid=lambda: 2))
    monkeypatch.setattr(entry_point, "gc", SimpleNamespace(isenabled=lambda: False))  # no freeze
    monkeypatch.setattr(entry_point, "main", lambda: signal.getsignal(signal.SIGTERM))
    earlier_handler = signal.getsignal(signal.SIGTERM)

    assert entry_point.run_script() is earlier_handler
