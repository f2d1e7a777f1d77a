"""The consoles that the browser tests open."""

import contextlib
import signal
import socket
import subprocess
import sys
import threading

import uvicorn

from pragmatic_ddd_console import Console
from tests.support.script import ROOT, child_environment


@contextlib.contextmanager
def served(app):
    """Serve an application's console from a thread, and yield its address."""
    console = Console(app, auth=lambda _: "operator")
    server = uvicorn.Server(uvicorn.Config(console, log_config=None, ws="none", lifespan="off"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        finally:
            server.should_exit = True
            thread.join()


@contextlib.contextmanager
def demo():
    """Run the console's demo, yield its address with the token, and check that Ctrl-C ends it."""
    environment = child_environment()
    environment.pop("PRAGMATIC_DDD_CONSOLE_TOKEN", None)
    with subprocess.Popen(
        [sys.executable, "-W", "error", "-m", "examples.console_demo"],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            line = process.stdout.readline()
            assert line.startswith("Open "), line
            yield line.split()[1]
        finally:
            process.send_signal(signal.SIGINT)
        printed, _ = process.communicate(timeout=30)
    assert (process.returncode, "Traceback" in printed) == (0, False), printed
