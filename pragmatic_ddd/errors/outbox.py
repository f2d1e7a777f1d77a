"""Errors of the outbox's database."""

from collections.abc import Sequence
from typing import ClassVar

from pragmatic_ddd.errors.root import InfrastructureError


class OutboxStoreError(InfrastructureError):
    """The outbox could not be read or written; each port method says what is true afterwards."""

    retryable: ClassVar[bool] = True


class CommitOutcomeUnknownError(OutboxStoreError):
    """A commit was not confirmed: the change and its events are both stored, or neither is.

    A retry could apply the change twice. Reload the aggregate and check first.
    """

    retryable: ClassVar[bool] = False


class OutboxSchemaError(InfrastructureError):
    """The live table, the server, or the character set of a connection does not carry the outbox.

    Attributes:
        problems: One sentence for each thing that is missing or different.
    """

    def __init__(self, problems: Sequence[str]) -> None:
        super().__init__(tuple(problems))
        self.problems = tuple(problems)

    def __str__(self) -> str:
        return "; ".join(self.problems)
