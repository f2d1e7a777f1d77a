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
from pragmatic_ddd.ports import OutboxStatus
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
from pragmatic_ddd_sqlalchemy.deliveries.selection import BLOCKING, UNFINISHED
from pragmatic_ddd_sqlalchemy.operations import DeliveryOperations, MessageFilter, OutboxOperations
from pragmatic_ddd_sqlalchemy.tables import ERASED

Advance = Callable[[int], None]

_RELEASES = " Later events and dependent subscribers will run without them. This cannot be undone."
_NOT_STORED_YET = "for a job that is scheduled or in the outbox, run `pragmatic-ddd cancel`"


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

    def on_dead_letters(
        self,
        operations: OutboxOperations,
        change: Callable[[Sequence[str], Advance], int],
        *,
        message_ids: Sequence[str] | None,
        where: MessageFilter,
        select_all: bool,
        on_no_match: Callable[[], None],
        include_skipped: bool = False,
        include_retrying: bool = False,
    ) -> int:
        """Change the dead letters that ids, a filter or ``--all`` select; return the exit code.

        An id also selects a message that waits for a retry.
        """
        check_selection(self.verb, message_ids, where, select_all=select_all)
        ignored: dict[str, str] = {}
        skipped_jobs = 0
        if message_ids:
            ignored = _ignored(operations, message_ids, include_skipped=include_skipped)
            ids = [
                message_id for message_id in dict.fromkeys(message_ids) if message_id not in ignored
            ]
        else:
            ids, skipped_jobs = operations._select_dead_letters(  # noqa: SLF001
                where, include_skipped=include_skipped
            )
            if include_retrying:
                ids += operations._retrying_ids(where)  # noqa: SLF001
        details: dict[str, object] = {"message_ids": ids, "ignored": ignored}
        if include_skipped:
            details["skipped_jobs"] = skipped_jobs
        if skipped_jobs:
            print_remark(
                f"not included: {counted(skipped_jobs, 'cancelled or skipped job')}; to replay "
                "one, pass its id, which `pragmatic-ddd list --status SKIPPED` shows"
            )
        elif not ids:
            on_no_match()
        noun = "dead letter" if len(ids) == 1 else "dead letters"
        if include_skipped:
            noun = "FAILED or SKIPPED " + ("message" if len(ids) == 1 else "messages")
        if include_retrying or (message_ids and operations._retries_among(ids)):  # noqa: SLF001
            noun = "message" if len(ids) == 1 else "messages"
        attrs.evolve(self, is_confirmed=self.is_confirmed or bool(message_ids)).run(
            len(ids),
            noun,
            lambda advance: change(ids, advance),
            details=details,
            cutoff=Cutoff("stored", where.since, where.until),
        )
        return report_ignored("message", ignored)

    def on_deliveries(
        self,
        subscriber: DeliveryOperations,
        change: Callable[[Sequence[str], Advance], int],
        *,
        message_ids: Sequence[str] | None,
        where: MessageFilter,
        select_all: bool,
        on_no_match: Callable[[], None],
        include_retrying: bool = False,
    ) -> int:
        """Like ``on_dead_letters``, for a durable subscriber. Ids select more statuses."""
        check_selection(self.verb, message_ids, where, select_all=select_all)
        is_skip = self.verb == "skip"
        accepted = UNFINISHED if is_skip else BLOCKING
        expected = "FAILED, RETRYING or PENDING" if is_skip else "FAILED or RETRYING"
        ids, ignored = [], {}
        for message_id in dict.fromkeys(message_ids or ()):
            if (entry := subscriber.find(message_id)) is None:
                ignored[message_id] = f"was not found for subscriber {subscriber.name}"
                if is_skip:
                    ignored[message_id] += f"; {_NOT_STORED_YET}"
            elif entry.status not in accepted:
                ignored[message_id] = f"is {entry.status}, not {expected}"
            else:
                ids.append(message_id)
        if not message_ids:
            ids = subscriber.dead_letter_ids(where, include_retrying=include_retrying)
        if not ids:
            on_no_match()
        noun = "event" if message_ids or include_retrying else "dead letter"
        changed = attrs.evolve(self, is_confirmed=self.is_confirmed or bool(message_ids)).run(
            len(ids),
            f"{noun}{'' if len(ids) == 1 else 's'} of subscriber {subscriber.name} "
            f"in group {subscriber.group}",
            lambda advance: change(ids, advance),
            details={"group": subscriber.group, "message_ids": ids, "ignored": ignored},
            cutoff=Cutoff("stored", where.since, where.until),
            releases_dependents=is_skip,
        )
        code = report_ignored("message", ignored)
        if message_ids and changed < len(ids) and not self.dry_run:
            if is_skip:
                raise CommandError(
                    f"{len(ids) - changed} of these events finished first, and were not changed"
                )
            raise CommandError(
                f"{len(ids) - changed} of these events are being handled or have just finished: "
                "try again, if necessary after `pragmatic-ddd subscribers pause`"
            )
        return code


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


def _ignored(
    operations: OutboxOperations, message_ids: Sequence[str], *, include_skipped: bool
) -> dict[str, str]:
    """Return the reason for each id that is neither a dead letter nor waiting for a retry."""
    reasons = {}
    for message_id in message_ids:
        entry = operations.store.find(message_id)
        if entry is None:
            reasons[message_id] = "was not found in the outbox"
        elif entry.status is OutboxStatus.SKIPPED:
            if entry.message.payload == ERASED.encode():
                reasons[message_id] = "was erased, and cannot be sent again"
            elif not include_skipped:
                reasons[message_id] = "is SKIPPED: only replay --out-of-order requeues it"
        elif entry.status is OutboxStatus.PENDING and not entry.failures:
            due = entry.due_at.isoformat(timespec="seconds")
            reasons[message_id] = f"is not a dead letter: it is PENDING, and due at {due}"
            if entry.message.aggregate_type == entry.message.event_type:
                reasons[message_id] += "; to drop a waiting job, run `pragmatic-ddd cancel`"
        elif entry.status is OutboxStatus.SENT:
            reasons[message_id] = (
                "is SENT, not FAILED; if it failed in a durable subscriber, pass --subscriber "
                "NAME; for a broker's dead letters, see `pragmatic-ddd dead-letters`"
            )
        elif entry.status is OutboxStatus.PROCESSING:
            reasons[message_id] = f"is {entry.status}, not FAILED"
    return reasons
