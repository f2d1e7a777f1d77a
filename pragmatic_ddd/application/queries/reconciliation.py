"""Detects and repairs views whose version differs from that of their aggregate.

A view that is behind, ahead, missing or orphaned is resynchronized and then checked again.

A view may be behind only because its event is still in flight. Repairing it is harmless but
unnecessary, so reconcile aggregates whose last change is at least a few minutes old.
"""

import enum
from collections.abc import Iterable, Mapping

import attrs
from attrs.validators import optional

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import check_non_blank, check_type, implements
from pragmatic_ddd.errors import ConfigurationError, PragmaticError, ReconciliationError
from pragmatic_ddd.ports.projections import (
    IAggregateVersionResolver,
    IReadModelResynchronizer,
    IReadModelVersionResolver,
    IReconcileDedup,
)

_logger = get_logger(__name__)


class ReconcileOutcome(enum.Enum):
    """The result of reconciling one view.

    Attributes:
        IN_STEP: The view and the aggregate have the same version, or neither exists.
        REPAIRED: The view differed and was repaired.
        SKIPPED: The view was checked recently and was not checked again.
    """

    IN_STEP = "in step"
    REPAIRED = "repaired"
    SKIPPED = "skipped"


@attrs.frozen(kw_only=True)
class Reconciler:
    """Keeps one read model consistent with the aggregates of one type.

    Call it outside a transaction, whose locks could block the repair. With an async engine, call it
    through ``pragmatic_ddd_app.run_sync``, and let its parts use ``app.session().sync_session`` and
    ``engine.sync_engine``.

    Attributes:
        read_model: The name used in errors, logs and ``dedup``, such as ``order_summary``.
        aggregates: Looks up aggregate versions. A repository implements this port.
        views: Looks up view versions.
        resynchronizer: Repairs a view.
        dedup: Skips views that were checked recently. Without it, every call checks the view.

    Raises:
        TypeError: An argument has the wrong type.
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
        """Compare an aggregate with its view, and repair the view if they differ.

        The resolvers must read the latest committed data, not a long transaction's snapshot.

        Raises:
            ReconciliationError: The versions still differ after the repair.
            PragmaticError: A resolver or the resynchronizer failed. The view is unchanged.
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
        # Read the view first, so that a concurrent change makes it appear behind, never ahead.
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


def _is_behind(version: int | None, other: int | None) -> bool:
    return other is not None and (version is None or version < other)


@attrs.frozen(kw_only=True)
class ReconciliationReport:
    """The results of reconciling a set of aggregates.

    Attributes:
        in_step: The number of views that were up to date.
        repaired: The number of views that were repaired.
        skipped: The number of views that were skipped because they were checked recently.
        failures: The errors of views that could not be checked or repaired, by aggregate id.
    """

    in_step: int
    repaired: int
    skipped: int
    failures: Mapping[object, PragmaticError]


def _by_name(reconcilers: Iterable[Reconciler]) -> dict[str, Reconciler]:
    check_type("reconcilers", reconcilers, Iterable)
    by_name: dict[str, Reconciler] = {}
    for reconciler in reconcilers:
        check_type("reconcilers", reconciler, Reconciler)
        if reconciler.read_model in by_name:
            raise ConfigurationError([f"read model {reconciler.read_model!r} has two reconcilers"])
        by_name[reconciler.read_model] = reconciler
    return by_name


@attrs.frozen
class ReconciliationManager:
    """Runs reconcilers by read model name.

    Attributes:
        reconcilers: One reconciler per read model, passed as an iterable and stored by name.

    Raises:
        ConfigurationError: A read model has more than one reconciler.
        TypeError: An item is not a ``Reconciler``.
    """

    reconcilers: Mapping[str, Reconciler] = attrs.field(converter=_by_name)

    def reconcile(self, read_model: str, aggregate_ids: Iterable[object]) -> ReconciliationReport:
        """Reconcile the views of the given aggregates, one at a time.

        A failure is logged and does not stop the run. Include the ids from the read model as well,
        because only those reveal the views of deleted aggregates.

        Args:
            read_model: The name of the read model.
            aggregate_ids: The ids, consumed lazily, so the iterable can scroll through a table.

        Raises:
            ConfigurationError: The read model has no reconciler. Nothing was done.
            Exception: Any error from ``aggregate_ids``, or an error other than ``PragmaticError``
                from the reconciler. Earlier views remain reconciled.
        """
        reconciler = self.reconcilers.get(read_model)
        if reconciler is None:
            known = ", ".join(sorted(self.reconcilers)) or "none"
            raise ConfigurationError(
                [f"read model {read_model!r} has no reconciler; known read models: {known}"]
            )
        counts = dict.fromkeys(ReconcileOutcome, 0)
        failures: dict[object, PragmaticError] = {}
        for aggregate_id in aggregate_ids:
            try:
                counts[reconciler.reconcile(aggregate_id)] += 1
            except PragmaticError as error:
                _logger.warning("failed to reconcile %s of %s: %s", read_model, aggregate_id, error)
                failures[aggregate_id] = error
        return ReconciliationReport(
            in_step=counts[ReconcileOutcome.IN_STEP],
            repaired=counts[ReconcileOutcome.REPAIRED],
            skipped=counts[ReconcileOutcome.SKIPPED],
            failures=failures,
        )
