"""The problems that ``pragmatic-ddd doctor`` reports, and that a process logs at its start."""

import enum
from typing import Self

import attrs

from pragmatic_ddd._fixes import HasFix

__all__ = ["Finding", "MissingResource", "Problem", "Severity"]


class Severity(enum.StrEnum):
    """How serious a finding is.

    Attributes:
        ERROR: Events are or will be stuck, lost or out of order.
        WARNING: That can happen, or a check could not be completed.
    """

    ERROR = "error"
    WARNING = "warning"


@attrs.frozen
class Problem:
    """A problem and its fix, as every check returns it. Neither contains a password.

    Attributes:
        problem: What is wrong.
        fix: What to do about it.
        severity: How serious the problem is.
        deploy_severity: Its severity in ``doctor --deploy``, if that differs. There, an error
            means that this code would not start, or would lose, repeat or strand stored work.
    """

    problem: str
    fix: str
    severity: Severity = Severity.ERROR
    deploy_severity: Severity | None = attrs.field(default=None, kw_only=True, repr=False)

    @property
    def blocks_deploy(self) -> bool:
        """Whether ``doctor --deploy`` fails for this problem."""
        return (self.deploy_severity or self.severity) is Severity.ERROR

    def __str__(self) -> str:
        return f"{self.problem}: {self.fix}"


@attrs.frozen(kw_only=True)
class Finding(Problem):
    """A ``Problem`` with the check that reports it.

    Attributes:
        check: The name of the check, such as ``topics``.
    """

    check: str
    # Repeated, because their order is that of the JSON output.
    severity: Severity
    problem: str
    fix: str

    def __str__(self) -> str:
        # Programs print the results of `diagnose`, and need their check and severity too.
        return repr(self)

    @classmethod
    def of(cls, check: str, found: Problem) -> Self:
        """Assign a problem to a check."""
        return cls(
            check=check,
            severity=found.severity,
            problem=found.problem,
            fix=found.fix,
            deploy_severity=found.deploy_severity,
        )


@attrs.frozen(kw_only=True)
class MissingResource(Finding):
    """A missing topic, queue or group, which ``pragmatic-ddd topics create`` may create."""


@attrs.frozen(kw_only=True)
class TopicFinding(Finding):
    """A finding about one topic. Its fix and its severity are those for the topic's owner.

    ``doctor`` replaces them if the service only reads the topic.

    Attributes:
        topic: The topic's name.
        blocks_reading: Whether consumers cannot read all of the topic's messages.
        reader_fix: What a consumer can do without changing the topic, if anything.
    """

    check: str = "topics"
    topic: str = attrs.field(repr=False)
    blocks_reading: bool = attrs.field(default=False, repr=False)
    reader_fix: str | None = attrs.field(default=None, repr=False)


@attrs.frozen(kw_only=True)
class MissingTopic(TopicFinding, MissingResource):
    """A topic that does not exist."""

    blocks_reading: bool = attrs.field(default=True, repr=False)
    reader_fix: str | None = attrs.field(default="check its name", repr=False)


@attrs.frozen(kw_only=True)
class UnplacedGroup(Finding):
    """The broker will choose where a new group starts. It does not apply to stored positions."""


@attrs.frozen
class Note(Problem):
    """An observation that can be normal. It fails ``doctor`` only by its ``deploy_severity``."""

    severity: Severity = Severity.WARNING


@attrs.frozen
class RunningState(Problem):
    """A subscriber's pause, failures, backlog or dead letters, which a new release may repair.

    Attributes:
        skipped_with: Another check. Skipping that also omits this warning.
    """

    severity: Severity = Severity.WARNING
    skipped_with: str = attrs.field(default="consumer-lag", kw_only=True)


def warning(problem: str, fix: str) -> Problem:
    """Return a problem that does not fail ``doctor``."""
    return Problem(problem, fix, Severity.WARNING)


def running_error(problem: str, fix: str) -> Problem:
    """Return an error of what is already running, which must not block the release that ends it."""
    return Problem(problem, fix, deploy_severity=Severity.WARNING)


def deploy_blocker(problem: str, fix: str) -> Problem:
    """Return a warning that fails ``doctor --deploy``, because a new process would meet it."""
    return Problem(problem, fix, Severity.WARNING, deploy_severity=Severity.ERROR)


def problem_of(error: HasFix, *, default_fix: str) -> Problem:
    """Return an error as a problem, with ``default_fix`` unless the error names its own fix."""
    if error.fix is None:
        return Problem(str(error), default_fix)
    return Problem(str(error).removesuffix(error.fix).rstrip(":; "), error.fix)


def counted(count: int, noun: str) -> str:
    """Return a number with a noun in the singular or the plural."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
