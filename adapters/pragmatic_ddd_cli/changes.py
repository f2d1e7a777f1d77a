"""The steps that every bulk change shares: dry run, confirmation, progress and result.

A command that changes many rows, such as ``replay``, ``skip``, ``cancel``, ``resend``, ``purge``,
``timers fire`` or ``cdc release``, counts them and asks for confirmation. ``replay`` and ``skip``
do not ask if you name ids. All commit in batches, so an interrupted command loses nothing and can
be run again.

``--dry-run`` only counts. A script without input needs ``--yes``, or it changes nothing and exits
with 1. The JSON result has ``matched``, ``changed`` and ``dry_run``.

A command that selects by time shows the times that it has computed, so that you can check them. Its
JSON result adds ``since`` and ``until``, with ``null`` for an open end.
"""

import datetime as dt
from collections.abc import Callable, Mapping, Sequence

import attrs

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_cli.terminal import (
    FAILURE,
    INTERRUPTED,
    SUCCESS,
    USAGE_ERROR,
    CommandError,
    confirm,
    print_json,
    print_line,
    print_remark,
    printable,
    progress_bar,
)
from pragmatic_ddd_sqlalchemy.operations import MessageFilter

Advance = Callable[[int], None]

_RELEASES = " Later events and dependent subscribers will run without them. This cannot be undone."


@attrs.frozen
class Cutoff:
    """The times that limit a change, as they were computed from the options.

    Attributes:
        participle: What happened to the rows at those times, such as ``stored``.
        since: The earliest time, if there is one.
        until: The latest time, if there is one.
    """

    participle: str
    since: dt.datetime | None
    until: dt.datetime | None

    def __bool__(self) -> bool:
        return self.since is not None or self.until is not None

    def __str__(self) -> str:
        ends = {"at or after": self.since, "at or before": self.until}
        limits = [f"{relation} {printable(time)}" for relation, time in ends.items() if time]
        return f"{self.participle} {' and '.join(limits)}"


@attrs.frozen
class BulkChange:
    """Runs one change as the options ask.

    Attributes:
        verb: The command's name.
        participle: Its past participle, for the result.
        dry_run: Whether to stop before the change.
        is_confirmed: Whether to skip the question.
        as_json: Whether to print the result as JSON.
    """

    verb: str
    participle: str
    dry_run: bool = attrs.field(kw_only=True)
    is_confirmed: bool = attrs.field(kw_only=True)
    as_json: bool = attrs.field(kw_only=True)

    def run(
        self,
        matched: int,
        noun: str | Callable[[int], str],
        change: Callable[[Advance], int],
        *,
        details: Mapping[str, object] | None = None,
        cutoff: Cutoff | None = None,
        to_continue: str = "run the command again",
        releases_dependents: bool = False,
        even_if_empty: bool = False,
    ) -> int:
        """Change the ``matched`` rows, and print and return the number of those changed.

        ``noun`` describes the rows, or is a function that describes a number of them. ``change``
        may add its results to ``details``.
        """
        describe = noun if callable(noun) else lambda count: f"{count} {noun}"
        times = {}
        if cutoff:
            print_remark(f"cutoff: {cutoff}")
            times = {"since": cutoff.since, "until": cutoff.until}
        changed = 0
        if (matched or even_if_empty) and not self.dry_run:
            if not self.is_confirmed:
                effect = _RELEASES if releases_dependents and matched else ""
                confirm(f"{self.verb.capitalize()} {describe(matched)}?{effect}")
            advice = f"finished batches are committed; to continue, {to_continue}"
            try:
                with progress_bar(self.verb, matched) as advance:
                    changed = change(advance)
            except KeyboardInterrupt:
                raise CommandError(f"interrupted; {advice}", INTERRUPTED) from None
            except InfrastructureError as error:
                raise CommandError(f"{error}; {advice}") from error
        if self.as_json:
            result = {"matched": matched, "changed": changed, "dry_run": self.dry_run}
            print_json({**result, **(details or {}), **times})
        elif self.dry_run:
            print_line(f"would {self.verb} {describe(matched)}")
        else:
            print_line(f"{self.participle} {describe(changed)}")
        return changed


def counted(count: int, noun: str) -> str:
    """Return a number with a noun that has a regular plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def check_selection(
    verb: str, ids: Sequence[str] | None, where: MessageFilter, *, select_all: bool
) -> None:
    """Raise ``CommandError`` unless there are either ids, or a filter or ``--all``."""
    if bool(ids) == (where != MessageFilter() or select_all):
        problem = f"{verb} needs either ids, or a filter (such as --type) or --all"
        raise CommandError(problem, USAGE_ERROR)


def report_ignored(noun: str, reasons: Mapping[str, str]) -> int:
    """Print why each id was left unchanged, and return the exit code."""
    for name, reason in reasons.items():
        print_remark(f"error: {noun} {name} {reason}")
    return FAILURE if reasons else SUCCESS
