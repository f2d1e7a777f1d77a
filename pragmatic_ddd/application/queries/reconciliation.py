"""Compares the view of an aggregate with the aggregate, by version, and repairs it.

    view's version = aggregate's     in step
    behind, ahead, missing, left     resynchronize, and look again

A view that is behind may only be waiting for its event. Repairing it then is needless and does
no harm; reconcile aggregates whose last change is some minutes old.
"""

import enum
import logging
from collections.abc import Iterable, Mapping

import attrs
from attrs.validators import optional

from pragmatic_ddd.application.arguments import check_non_blank, check_type, implements
from pragmatic_ddd.errors import ConfigurationError, PragmaticError, ReconciliationError
from pragmatic_ddd.ports.projections import (
    IAggregateVersionResolver,
    IReadModelResynchronizer,
    IReadModelVersionResolver,
    IReconcileDedup,
)

_logger = logging.getLogger(__name__)


class ReconcileOutcome(enum.Enum):
    """What was found, and done.

    Attributes:
        IN_STEP: The view is of the aggregate's version, or there is neither.
        REPAIRED: It was not, and is now.
        SKIPPED: It was compared lately; nothing was asked.
    """

    IN_STEP = "in step"
    REPAIRED = "repaired"
    SKIPPED = "skipped"


@attrs.frozen(kw_only=True)
class Reconciler:
    """Keeps one read model in step with the aggregates of one type.

    Attributes:
        read_model: Its name, such as ``order_summary``; for errors, logs and ``dedup``.
        aggregates: Knows the versions of the aggregates; a repository does.
        views: Knows the versions of the views.
        resynchronizer: Repairs one of them.
        dedup: Keeps a view from being compared more often than needed; without it each call
            compares.

    Raises:
        TypeError: Something else was given than is asked for.
        ValueError: The name is blank.
    """

    read_model: str = attrs.field()
    aggregates: IAggregateVersionResolver = attrs.field(
        validator=implements(IAggregateVersionResolver)
    )
    views: IReadModelVersionResolver = attrs.field(validator=implements(IReadModelVersionResolver))
    resynchronizer: IReadModelResynchronizer = attrs.field(
        validator=implements(IReadModelResynchronizer)
    )
    dedup: IReconcileDedup | None = attrs.field(
        default=None, validator=optional(implements(IReconcileDedup))
    )

    @read_model.validator
    def _check_name(self, _: object, value: object) -> None:
        check_non_blank("read_model", value)

    def reconcile(self, aggregate_id: object) -> ReconcileOutcome:
        """Compare the view of one aggregate, and repair it where they differ.

        What it asks must see what is committed: not the snapshot of a longer transaction.

        Raises:
            ReconciliationError: They differ still, after the repair.
            PragmaticError: What a collaborator raised; the view is as it was.
        """
        if self.dedup is None:
            return self._compare(aggregate_id)
        if not self.dedup.begin(self.read_model, aggregate_id):
            return ReconcileOutcome.SKIPPED
        try:
            return self._compare(aggregate_id)
        except BaseException:
            self.dedup.forget(self.read_model, aggregate_id)
            raise

    def _compare(self, aggregate_id: object) -> ReconcileOutcome:
        # In this order: a change in between has the view look behind, and never ahead.
        seen = self.views.version_of(aggregate_id)
        stored = self.aggregates.current_version(aggregate_id)
        if seen == stored:
            return ReconcileOutcome.IN_STEP
        self.resynchronizer.resynchronize(aggregate_id)
        repaired = self.views.version_of(aggregate_id)
        if repaired == stored or (_is_behind(seen, stored) and _is_behind(stored, repaired)):
            return ReconcileOutcome.REPAIRED
        now = self.aggregates.current_version(aggregate_id)  # changed or deleted in between?
        if repaired != now:
            raise ReconciliationError(self.read_model, aggregate_id, repaired, now)
        return ReconcileOutcome.REPAIRED


def _is_behind(one: int | None, other: int | None) -> bool:
    return other is not None and (one is None or one < other)


@attrs.frozen(kw_only=True)
class ReconciliationReport:
    """What became of the aggregates that were asked for.

    Attributes:
        in_step: How many views were up to date.
        repaired: How many were not, and are now.
        skipped: How many had been compared lately.
        failures: The error of each aggregate whose view could not be compared or repaired.
    """

    in_step: int
    repaired: int
    skipped: int
    failures: Mapping[object, PragmaticError]


def _by_name(reconcilers: Iterable[Reconciler]) -> dict[str, Reconciler]:
    check_type("reconcilers", reconcilers, Iterable)
    by_name: dict[str, Reconciler] = {}
    for one in reconcilers:
        check_type("reconcilers", one, Reconciler)
        if one.read_model in by_name:
            raise ConfigurationError([f"read model {one.read_model!r} has two reconcilers"])
        by_name[one.read_model] = one
    return by_name


@attrs.frozen
class ReconciliationManager:
    """Knows the reconciler of each read model.

    Attributes:
        reconcilers: One for each read model; by name from then on.

    Raises:
        ConfigurationError: A read model has two.
        TypeError: One is no reconciler.
    """

    reconcilers: Mapping[str, Reconciler] = attrs.field(converter=_by_name)

    def reconcile(self, read_model: str, aggregate_ids: Iterable[object]) -> ReconciliationReport:
        """Reconcile the views of some aggregates, one by one.

        One that fails is logged, and the others go on. Give also the ids that the read model
        has: those of aggregates that are gone are found only there.

        Args:
            read_model: The read model's name.
            aggregate_ids: Asked for one at a time; may scroll through a table.

        Raises:
            ConfigurationError: There is no reconciler for that read model; nothing was done.
            Exception: What a collaborator raised that is no ``PragmaticError``, and whatever
                ``aggregate_ids`` raises; those before are reconciled.
        """
        reconciler = self.reconcilers.get(read_model)
        if reconciler is None:
            known = ", ".join(sorted(self.reconcilers)) or "none"
            raise ConfigurationError(
                [f"read model {read_model!r} has no reconciler; known are: {known}"]
            )
        counts = dict.fromkeys(ReconcileOutcome, 0)
        failures: dict[object, PragmaticError] = {}
        for aggregate_id in aggregate_ids:
            try:
                counts[reconciler.reconcile(aggregate_id)] += 1
            except PragmaticError as error:
                _logger.warning("%s of %s: %s", read_model, aggregate_id, error)
                failures[aggregate_id] = error
        return ReconciliationReport(
            in_step=counts[ReconcileOutcome.IN_STEP],
            repaired=counts[ReconcileOutcome.REPAIRED],
            skipped=counts[ReconcileOutcome.SKIPPED],
            failures=failures,
        )
