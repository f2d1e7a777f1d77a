"""Remove each guard in turn and check that its test fails.

    python -m tests.acceptance.guards                      # all guards
    python -m tests.acceptance.guards G4 'expired lease'   # by guarantee or description

Works on a copy of the checkout in ``build/guards``. The services must be running. A test that hangs
without its guard counts as failed, through either the test timeout or the process timeout.
"""

import argparse
import compileall
import os
import shutil
import subprocess
import sys
from py_compile import PycInvalidationMode

from tests.acceptance.guards.guard import ROOT, Guard
from tests.support import servers

_COPY = ROOT / "build" / "guards"
_TIMEOUT_SECONDS = 60
_LONGEST_SECONDS = 90
_PASSED, _FAILED = 0, 1


def main() -> int:
    guards = _chosen(Guard.all())
    _copy_checkout()
    if _run(*dict.fromkeys(guard.test for guard in guards), output=None) != _PASSED:
        print("the tests fail on the unmodified code: run `make test test-extended` first")
        return 1
    problems = 0
    for guard in guards:
        verdict = _verdict(guard)
        problems += verdict != "holds"
        print(f"{guard.promise:4} {verdict:22} {guard.guard}", flush=True)
    print(f"{len(guards) - problems} of {len(guards)} guards are covered by their tests")
    return 1 if problems else 0


def _chosen(guards: list[Guard]) -> list[Guard]:
    """Return the selected guards, or exit if an argument matches none."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.acceptance.guards",
        description="Remove each guard from a copy of the code and check that its test fails.",
    )
    parser.add_argument(
        "wanted",
        nargs="*",
        metavar="GUARD",
        help="a guarantee, such as G4, or part of a guard's description (default: all)",
    )
    wanted = parser.parse_args().wanted
    for words in wanted:
        if not any(_is_meant(guard, words) for guard in guards):
            known = "\n".join(f"  {guard.promise:4}{guard.guard}" for guard in guards)
            parser.error(f"no guard is called {words!r}; available guards:\n{known}")
    return [
        guard for guard in guards if not wanted or any(_is_meant(guard, words) for words in wanted)
    ]


def _is_meant(guard: Guard, words: str) -> bool:
    return words == guard.promise or words in guard.guard


def _copy_checkout() -> None:
    shutil.rmtree(_COPY, ignore_errors=True)
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"],
        cwd=ROOT,
        check=True,
        stdout=subprocess.PIPE,
    )
    for name in listed.stdout.decode().split("\0"):
        if name and (ROOT / name).is_file():
            target = _COPY / name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, target)
    # Each run would otherwise compile the project. A hash, unlike a time, notices every change.
    compileall.compile_dir(_COPY, quiet=1, invalidation_mode=PycInvalidationMode.CHECKED_HASH)


def _verdict(guard: Guard) -> str:
    file = _COPY / guard.file
    whole = file.read_text()
    try:
        file.write_text(guard.taken_out(_COPY))
        status = _run(guard.test, longest_seconds=_LONGEST_SECONDS)
    except subprocess.TimeoutExpired:
        status = _FAILED
    finally:
        file.write_text(whole)
    if status == _PASSED:
        return "NO TEST FAILS"
    return "holds" if status == _FAILED else f"PYTEST EXIT CODE {status}"


def _run(
    *tests: str, output: int | None = subprocess.DEVNULL, longest_seconds: float | None = None
) -> int:
    library = servers.rocketmq_library()
    return subprocess.run(
        [
            *(sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider"),
            *(f"--timeout={_TIMEOUT_SECONDS}", *tests),
        ],
        cwd=_COPY,
        env=os.environ
        | {
            "PYTHONPATH": f"{_COPY}:{_COPY / 'adapters'}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "PRAGMATIC_DDD_SERVICES": "required",
        }
        | ({} if library is None else {"PRAGMATIC_DDD_ROCKETMQ_LIBRARY": str(library)}),
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=output,
        check=False,
        timeout=longest_seconds,
    ).returncode


if __name__ == "__main__":
    sys.exit(main())
