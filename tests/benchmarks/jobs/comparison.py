"""Chooses the workloads and contenders of the part ``jobs``, and compares their figures."""

import compileall
import functools
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import attrs

from tests.benchmarks.findings import Findings
from tests.benchmarks.jobs import storage
from tests.benchmarks.jobs.contender import Handlers
from tests.benchmarks.jobs.deployment import ROOT, Entry
from tests.benchmarks.jobs.workloads import Rounds, after_pause, backlog, behind_bulk
from tests.benchmarks.measurement import Measured
from tests.support.costs.databases import BenchError

_OURS = "pragmatic_ddd"
_RELEASE = "release"
_RELEASE_COMMIT = "63d2e981"  # 0.6.0
_MAIN = "postgresql"
_WITHOUT_DRIVER = functools.partial(storage.postgresql, driver="postgresql")
_PEERS = {
    "oban": Entry(module="oban", storage=_WITHOUT_DRIVER),
    "pgqueuer": Entry(module="pgqueuer", storage=_WITHOUT_DRIVER),
    "procrastinate": Entry(module="procrastinate", storage=_WITHOUT_DRIVER),
    "celery": Entry(module="celery", storage=storage.redis),
}
_RATIOS = {"per_second": "rate", "cold_per_second": "cold_rate", "cpu_us": "cpu", "wait_ms": "wait"}
_ABSOLUTE_FIGURES = ("wait_ms", "memory_mib")
_TASKS = Handlers(is_async=True, concurrency=50)
_THREADS = Handlers(is_async=False, concurrency=10)
_SLOW_TASKS = Handlers(is_async=True, concurrency=500, sleep_seconds=0.2)


@attrs.frozen(kw_only=True)
class _Workload:
    measure: Callable[..., Rounds]
    peers: tuple[str, ...] = ()
    rounds: int = 3


@attrs.frozen(kw_only=True)
class _Variant:
    ours: Entry
    workloads: Collection[str]
    has_peers: bool


WORKLOADS = {
    "tasks": _Workload(
        measure=functools.partial(backlog, handlers=_TASKS, jobs=4_000),
        peers=("oban", "pgqueuer", "procrastinate"),
    ),
    "threads": _Workload(
        measure=functools.partial(backlog, handlers=_THREADS, jobs=4_000),
        peers=("celery", "procrastinate"),
    ),
    "slow": _Workload(
        measure=functools.partial(backlog, handlers=_SLOW_TASKS, jobs=4_000),
        peers=("oban", "pgqueuer"),
    ),
    "pause": _Workload(measure=after_pause, peers=tuple(_PEERS)),
    "bulk": _Workload(measure=behind_bulk, peers=("oban", "pgqueuer", "procrastinate")),
    # Only its memory has a target, which hardly varies between rounds.
    "large": _Workload(measure=functools.partial(backlog, handlers=_TASKS, jobs=40_000), rounds=1),
}
VARIANTS = {
    _MAIN: _Variant(
        ours=Entry(module=_OURS, storage=storage.postgresql), workloads=WORKLOADS, has_peers=True
    ),
    "mariadb_rocketmq": _Variant(
        ours=Entry(module=_OURS, storage=storage.mariadb_with_rocketmq),
        workloads=("tasks", "threads", "bulk"),
        has_peers=False,
    ),
}
CONTENDERS = (_OURS, _RELEASE, *_PEERS)


def run(
    *,
    quick: bool,
    contenders: Collection[str] | None,
    variants: Collection[str] | None,
    workloads: Collection[str] | None,
    rounds: int | None,
) -> Findings:
    contenders = contenders or (_OURS, *_PEERS)
    selected = [
        (variant, workload)
        for variant in VARIANTS
        for workload in VARIANTS[variant].workloads
        if variant in (variants or [_MAIN]) and workload in (workloads or WORKLOADS)
    ]
    findings = Findings()
    with tempfile.TemporaryDirectory(prefix="release-") as folder:
        release = Path(folder)
        if _RELEASE in contenders:
            _export_release(release)
        for variant, workload in selected:
            available = _entries(VARIANTS[variant], WORKLOADS[workload], release)
            entries = {name: entry for name, entry in available.items() if name in contenders}
            if not entries:
                continue
            print(f"measuring {variant}.{workload}: {', '.join(entries)}", file=sys.stderr)
            default_rounds = 1 if quick else WORKLOADS[workload].rounds
            results = WORKLOADS[workload].measure(
                entries, rounds=rounds or default_rounds, quick=quick
            )
            findings.add(_compare(f"jobs.{variant}.{workload}", results))
    if not findings.rates:
        raise BenchError("none of the selected contenders runs the selected workloads and variants")
    return findings


def _export_release(folder: Path) -> None:
    command = ["git", "archive", _RELEASE_COMMIT, "pragmatic_ddd", "adapters"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise BenchError(
            f"the contender {_RELEASE} needs commit {_RELEASE_COMMIT} from the git history; use a "
            f"full clone or run 'git fetch --unshallow' ({archive.stderr.decode().strip()})"
        )
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    compileall.compile_dir(folder, quiet=1)  # compiling would add to the first worker's memory


def _entries(variant: _Variant, workload: _Workload, release: Path) -> Mapping[str, Entry]:
    entries = {_OURS: variant.ours, _RELEASE: attrs.evolve(variant.ours, source=release)}
    if variant.has_peers:
        entries |= {name: _PEERS[name] for name in workload.peers}
    return entries


def _compare(prefix: str, results: Rounds) -> Findings:
    findings = Findings()
    for name, rounds in results.items():
        for figure in rounds[0]:
            median = statistics.median(readings[figure] for readings in rounds)
            findings.rate(f"{prefix}.{name}.{figure}", median)
    if _OURS not in results:
        return findings
    for figure in results[_OURS][0]:
        measured = Measured(
            {name: [readings[figure] for readings in rounds] for name, rounds in results.items()}
        )
        if figure in _ABSOLUTE_FIGURES:
            findings.figure(f"{prefix}.{figure}", measured.median(_OURS))
        for name in results:
            if figure in _RATIOS and name != _OURS:
                findings.ratio(f"{prefix}.{_RATIOS[figure]}_vs_{name}", measured.ratio(_OURS, name))
    return findings
