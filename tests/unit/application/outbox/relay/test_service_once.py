"""``RelayService.run_once`` in this process. ``tests/conftest.py`` restores the signal handlers."""

import threading

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.application.outbox.relay.service import RelayApplication, RelayService
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.support.outbox_builders import a_message

PAID = a_message("paid")


def run_once_with(publisher):
    store = InMemoryOutboxStore()
    store.store([PAID])
    relay = OutboxRelay(store=store, publisher=publisher)
    return RelayService(application=RelayApplication(relay=relay)).run_once()


def test_it_sends_the_due_messages_and_returns_the_exit_code_0():
    publisher = ScriptedPublisher()

    assert run_once_with(publisher) == 0
    assert publisher.delivered == [PAID]


def test_it_sends_from_a_thread_that_cannot_keep_the_interpreter_alive():
    threads = []

    def note_thread(_message, confirm):
        threads.append(threading.current_thread())
        return confirm()

    publisher = ScriptedPublisher()
    publisher.next(note_thread)

    run_once_with(publisher)

    assert [thread.daemon for thread in threads] == [True]
