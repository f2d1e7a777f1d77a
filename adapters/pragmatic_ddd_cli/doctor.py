"""The ``doctor`` command. Its docstring is the help text.

JSON field:
    ok: Whether the exit code is 0.
    errors, warnings: Their numbers.
    checks: Each has ``check``, ``status`` and ``skip_reason``.
    findings: Each has ``check``, ``severity``, ``problem`` and ``fix``.
    notes: Each has ``check``, ``problem`` and ``fix``.
    unsubscribed_events: The names of the events without a subscriber.
    consumer_lag: ``null`` if the lag was not read. Otherwise, each item has ``topic``,
        ``messages``, ``oldest_seconds`` (``null`` if unknown) and ``excludes_prefetched`` (whether
        ``messages`` omits those that a consumer has received).
"""

import contextlib
import datetime as dt
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated

import attrs
import typer

from pragmatic_ddd.application.configuration.setting_types import duration
from pragmatic_ddd.application.diagnosis import Finding, Severity, counted
from pragmatic_ddd_app.doctor.implicit_children import configure_for_notes
from pragmatic_ddd_app.doctor.subscriber_checks import LagResult, SubscribersResult
from pragmatic_ddd_app.wiring.arguments import ALL_ROLES, checked_roles
from pragmatic_ddd_cli import options
from pragmatic_ddd_cli.advice import with_target
from pragmatic_ddd_cli.targets import Target, opened
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    SUCCESS,
    USAGE_ERROR,
    CommandError,
    print_json,
    print_line,
    progress_bar,
)
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, CheckResult, DatabaseChecks
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import roots_in

_PREFETCHED = "; a consumer may be stuck on prefetched ones, which only its health report shows"
_INDENT = " " * 9


def doctor(
    *,
    deploy: Annotated[
        bool, typer.Option("--deploy", help="Fail only if this release must not be deployed.")
    ] = False,
    strict: Annotated[bool, typer.Option("--strict", help="Also fail on warnings.")] = False,
    skip: Annotated[
        list[str] | None, typer.Option(metavar="CHECK", help="Leave out a check. Repeatable.")
    ] = None,
    roles: Annotated[
        str | None,
        typer.Option(help="Check only these comma-separated roles, instead of all."),
    ] = None,
    long_transaction: Annotated[
        str, typer.Option(metavar="DURATION", help="Report transactions open for this long.")
    ] = "5min",
    app: options.App = None,
    database: options.Database = None,
    table: options.Table = None,
    as_json: options.Json = False,
) -> int:
    """Check the database, broker, settings and unsent events.

    It lists each check as `ok`, `skipped`, `warning` or `error`. It exits with 1 for an error, and
    with --strict also for a warning. With `--skip broker`, no check connects to the broker.

    With --deploy, a finding is an error if this code with these settings would not start, or would
    lose, repeat or strand stored work. The state of the running release, such as a stopped worker,
    a lag or a dead letter, is only a warning. If your processes have their own accounts or
    settings, run it once for each, with its --roles.

    `--skip dead-letters` also omits the dead letters of subscribers. `--skip consumer-lag`
    also omits their pauses, failures and backlogs, and overdue timers.
    """
    if deploy and strict:
        raise CommandError("expected either --deploy or --strict, got both", USAGE_ERROR)
    if unknown := [name for name in skip or () if name not in CHECKS]:
        problem = f"--skip: expected one of {', '.join(CHECKS)}, got {unknown[0]!r}"
        raise CommandError(problem, USAGE_ERROR)
    threshold = _threshold(long_transaction)
    with opened(app, database, table) as target:
        if deploy and target.app is None:
            raise CommandError("--deploy checks a release's code, so it needs --app", USAGE_ERROR)
        results = _results(target, roles, skip or (), threshold)
    if deploy:
        results = list(map(_for_deploy, results))
    findings = [finding for result in results for finding in result.findings]
    errors = sum(finding.severity is Severity.ERROR for finding in findings)
    warnings = len(findings) - errors
    is_ok = not (findings if strict else errors)
    if as_json:
        checks = [
            {"check": result.check, "status": result.status, "skip_reason": result.skip_reason}
            for result in results
        ]
        totals = {"ok": is_ok, "errors": errors, "warnings": warnings}
        lags = [
            list(map(attrs.asdict, result.topics))
            for result in results
            if isinstance(result, LagResult)
        ]
        details = {"checks": checks, "findings": list(map(_as_json, findings))}
        unsubscribed = [name for result in results for name in _unsubscribed_events(result)]
        facts = {"consumer_lag": lags[0] if lags else None, "unsubscribed_events": unsubscribed}
        notes = [
            {"check": result.check, "problem": note.problem, "fix": note.fix}
            for result in results
            for note in result.notes
        ]
        print_json(totals | details | facts | {"notes": notes})
    else:
        for result in results:
            _print(result, app, database)
        if target.app is None:
            print_line("the dead-letters check covered only the outbox; consumers need --app")
        skipped = counted(sum(result.status == "skipped" for result in results), "check")
        print_line(f"{counted(errors, 'error')}, {counted(warnings, 'warning')}, {skipped} skipped")
    return SUCCESS if is_ok else FAILURE


def _for_deploy(result: CheckResult) -> CheckResult:
    blocking = [Finding.of(result.check, note) for note in result.notes if note.blocks_deploy]
    findings = (
        attrs.evolve(finding, severity=finding.deploy_severity or finding.severity)
        for finding in (*result.findings, *blocking)
    )
    notes = (note for note in result.notes if not note.blocks_deploy)
    return attrs.evolve(result, findings=tuple(findings), notes=tuple(notes))


def _as_json(finding: Finding) -> dict[str, object]:
    return attrs.asdict(finding, filter=attrs.filters.exclude("deploy_severity"))


def _unsubscribed_events(result: CheckResult) -> Sequence[str]:
    return result.unsubscribed_events if isinstance(result, SubscribersResult) else ()


def _threshold(text: str) -> dt.timedelta:
    with contextlib.suppress(ValueError, OverflowError):
        if (threshold := duration(text)) > dt.timedelta():
            options.check_unit("--long-transaction", text)
            return threshold
    problem = f"--long-transaction: expected a positive duration such as 30s or 5min, got {text!r}"
    raise CommandError(problem, USAGE_ERROR)


def _results(
    target: Target, roles: str | None, skip: Sequence[str], threshold: dt.timedelta
) -> list[CheckResult]:
    if target.app is not None:
        configure_for_notes(roots_in(target.app._wiring.metadata))  # noqa: SLF001
        with _decoding_bar() as on_progress:
            if roles is None:
                return target.app._check_all_roles(skip, threshold, on_progress)  # noqa: SLF001
            return target.app.run_checks(
                roles=roles, skip=skip, long_transaction=threshold, on_progress=on_progress
            )
    taken = checked_roles(ALL_ROLES if roles is None else roles, has_broker=True)
    durable = target.subscribers().tables
    consumed = [*target.tables[1:], *durable.of_subscribers] if "consume" in taken else []
    checks = DatabaseChecks(
        target.operations.store,
        optional_tables=[*consumed, durable.timers, durable.sagas],
        roles=taken,
        long_transaction=threshold,
    )
    return checks.run(skip=skip)


@contextlib.contextmanager
def _decoding_bar() -> Iterator[Callable[[int, int], None]]:
    """Yield a callback that opens the bar once the total is known."""
    advance: Callable[[int], None] | None = None
    shown = 0

    def on_progress(done: int, total: int) -> None:
        nonlocal advance, shown
        advance = advance or stack.enter_context(progress_bar("decoding unsent events", total))
        advance(done - shown)
        shown = done

    with contextlib.ExitStack() as stack:
        yield on_progress


def _print(result: CheckResult, app: str | None, database: str | None) -> None:
    """Print a result, adding the caller's target to the commands in its fixes."""
    reason = f" ({result.skip_reason})" if result.skip_reason else ""
    print_line(f"{result.status:{len(_INDENT)}}{result.check}{reason}")
    for lag in result.topics if isinstance(result, LagResult) else ():
        age = f", the oldest {lag.oldest_seconds:.0f} s old" if lag.oldest_seconds else ""
        kind = "undelivered message" if lag.excludes_prefetched else "unacknowledged message"
        note = _PREFETCHED if lag.excludes_prefetched else ""
        print_line(f"{_INDENT}{lag.topic}: {counted(lag.messages, kind)}{age}{note}")
    if events := _unsubscribed_events(result):
        print_line(f"{_INDENT}no subscriber in this application: {', '.join(events)}")
    for finding in result.findings:
        severity = "" if finding.severity == result.status else f"{finding.severity}: "
        print_line(f"{_INDENT}{severity}{finding.problem}")
        print_line(f"{_INDENT}fix: {with_target(finding.fix, app, database)}")
    for remark in result.notes:
        print_line(f"{_INDENT}note: {remark.problem}")
        print_line(f"{_INDENT}fix: {with_target(remark.fix, app, database)}")
