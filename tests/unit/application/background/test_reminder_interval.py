"""How often a lasting problem is logged."""

import types

from pragmatic_ddd.application.background import periodic


def test_a_reminder_is_due_again_after_a_minute(monkeypatch):
    reminder = periodic.Reminder()

    def take_at(seconds):
        monkeypatch.setattr(periodic, "time", types.SimpleNamespace(monotonic=lambda: seconds))
        return reminder.take()

    assert [seconds for seconds in (0, 59, 61, 120, 122) if take_at(seconds)] == [0, 61, 122]
