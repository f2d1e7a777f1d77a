"""The script's entry point, which is installed with or without the ``cli`` extra."""

import gc
import importlib
import importlib.util
import os
import signal
import sys
from collections.abc import Sequence

_REQUIRED = ("typer", "rich", "sqlalchemy", "greenlet", "orjson", "cattrs", "punq")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the ``pragmatic-ddd`` command and return its exit code.

    Args:
        arguments: The arguments after the program's name. Defaults to those of the process.
    """
    if missing := _missing_packages():
        sys.stderr.write(
            f"error: the command line needs {', '.join(missing)}: "
            'in the clone of pragmatic-ddd, run pip install ".[cli]"\n'
        )
        return 2
    from pragmatic_ddd_cli.commands import execute

    return execute(sys.argv[1:] if arguments is None else arguments)


def run_script() -> int:
    """Run ``main`` in a process that belongs to the command.

    The imported objects live until the exit, so the garbage collector need not scan them. The
    application is imported later, so its objects are not frozen.
    """
    if sys.argv[1:] == ["--version"] and _print_version():
        return 0
    if os.getpid() == 1:
        _exit_on_sigterm()
    if not gc.isenabled() or _missing_packages():
        return main()
    gc.disable()
    try:
        importlib.import_module("pragmatic_ddd_cli.commands")
        gc.freeze()
    finally:
        gc.enable()
    from pragmatic_ddd_cli.loading import application_import_started

    try:
        return main()
    finally:
        if application_import_started.is_set():
            # Frozen registries refer to the application's classes, and through them to its
            # modules' variables. The exit would therefore not close the application's files.
            gc.unfreeze()


def _print_version() -> bool:
    """Print the version without importing the commands, and return whether it is known."""
    from importlib import metadata

    try:
        sys.stdout.write(f"pragmatic-ddd {metadata.version('pragmatic-ddd')}\n")
    except metadata.PackageNotFoundError:
        return False
    return True


def _exit_on_sigterm() -> None:
    """Linux discards a signal to a container's PID 1, unless it is handled or blocked."""
    earlier_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    from pragmatic_ddd.application.background.signals import exit_on_signal

    signal.signal(signal.SIGTERM, exit_on_signal)
    signal.pthread_sigmask(signal.SIG_SETMASK, earlier_mask)


def _missing_packages() -> list[str]:
    return [name for name in _REQUIRED if importlib.util.find_spec(name) is None]
