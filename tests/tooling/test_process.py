"""Freezing a process that has several threads."""

import select
import signal
import subprocess
import sys

import pytest

from tests.services.process import freeze, is_frozen
from tests.support.script import needs_proc

pytestmark = needs_proc

_ECHO_SERVER = """
import os
import threading

def echo():
    while request := os.read(0, 1):
        os.write(1, request)

threading.Thread(target=echo).start()
"""


@pytest.fixture
def server():
    command = [sys.executable, "-c", _ECHO_SERVER]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as process:
        yield process
        process.kill()


@pytest.mark.extended
def test_no_thread_responds_after_freeze_returns(server):
    # The signal alone often wins the race, so one round would prove little.
    for _ in range(30):
        server.stdin.write(b"a")
        assert server.stdout.read(1) == b"a"
        assert not is_frozen(server.pid)

        freeze(server.pid)
        server.stdin.write(b"b")

        assert is_frozen(server.pid)
        readable, _, _ = select.select([server.stdout], [], [], 0.005)
        assert not readable
        server.send_signal(signal.SIGCONT)
        assert server.stdout.read(1) == b"b"
