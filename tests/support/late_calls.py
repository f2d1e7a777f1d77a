"""Waits for the thread that releases the queue of a call that has outlasted its application.

On SQLite, that thread uses the application's engine. If a fixture has already disposed of the
engine, it opens a connection that nobody closes, and Python reports that in some later test.
"""

import threading


def join_late_calls(seconds):
    for thread in threading.enumerate():
        if thread.name == "durable-late-calls":
            thread.join(seconds)
