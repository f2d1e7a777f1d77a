"""An optional base class for application services with one method per command.

The class only saves each method from handling the unit of work. Services do not have to use it.
"""

from collections.abc import Callable
from typing import Any

import attrs

from pragmatic_ddd.application.command_executor import is_not_transaction
from pragmatic_ddd.application.inputs.arguments import implements
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.rules import IRuleValidator
from pragmatic_ddd.ports.commands import ICommandExecutor
from pragmatic_ddd.ports.unit_of_work import DryRunResult

__all__ = ["ApplicationService"]


# Not frozen, so that a subclass can keep dependencies. Without a hook on assignment, a subclass can
# still be frozen. Released programs may compare and hash services.
@attrs.define(init=False, unsafe_hash=True, on_setattr=attrs.setters.NO_OP)
class ApplicationService:
    """Executes commands on new aggregates and on aggregates loaded by id.

    A subclass calls ``_create`` and ``_change``, or their dry runs ``_try_create`` and
    ``_try_change``. This one joins the transaction of a session, such as a subscriber's:

    >>> import sqlalchemy as sa
    >>> from sqlalchemy.orm import Session
    >>> from examples.shop import Base, Order, OrderPaid, place_order
    >>> from pragmatic_ddd_app import Application, commands_in
    >>> class Payments(ApplicationService):
    ...     def __init__(self, session: Session) -> None:
    ...         super().__init__(commands_in(session))
    ...
    ...     def pay(self, order_id: str) -> Order:
    ...         return self._change(Order, order_id, Order.pay)
    >>> app = Application.service(
    ...     "shop", sa.create_engine("sqlite://"), metadata=Base.metadata, events=[OrderPaid]
    ... )
    >>> Base.metadata.create_all(app.engine)
    >>> app.execute(place_order, "o1", "teapot")
    >>> with app.session() as session:
    ...     print(Payments(session).pay("o1").status)
    ...     session.commit()
    paid
    >>> app.engine.dispose()

    With a ``CommandExecutor``, each command commits separately instead. A service is synchronous,
    so call it through ``run_sync`` on an ``AsyncSession``. A dataclass must declare ``commands`` as
    a field.

    Attributes:
        commands: The executor that runs each command.

    Raises:
        TypeError: ``commands`` does not implement ``ICommandExecutor``.
    """

    commands: ICommandExecutor = attrs.field(
        validator=[is_not_transaction, implements(ICommandExecutor)]
    )

    def __init__(self, commands: ICommandExecutor) -> None:
        field: Any = attrs.fields(ApplicationService).commands  # its validator is not None
        field.validator(self, field, commands)  # attrs.validate would read a subclass's fields
        object.__setattr__(self, "commands", commands)  # a subclass may be frozen

    def _create[AggregateT: AggregateRoot](
        self, make: Callable[[], AggregateT], *, rule: IRuleValidator[AggregateT] | None = None
    ) -> AggregateT:
        """Create, validate and save a new aggregate."""
        return self.commands.execute(lambda _: make(), rule=rule)

    def _change[AggregateT: AggregateRoot](
        self,
        aggregate_type: type[AggregateT],
        aggregate_id: object,
        logic: Callable[[AggregateT], object],
        *,
        rule: IRuleValidator[AggregateT] | None = None,
    ) -> AggregateT:
        """Load an aggregate, apply ``logic`` to it, then validate and save it."""
        return self.commands.execute(
            lambda work: work.get(aggregate_type, aggregate_id), logic, rule=rule
        )

    def _try_create[AggregateT: AggregateRoot](
        self, make: Callable[[], AggregateT], *, rule: IRuleValidator[AggregateT] | None = None
    ) -> DryRunResult:
        """Perform a dry run of ``_create``."""
        return self.commands.try_execute(lambda _: make(), rule=rule)

    def _try_change[AggregateT: AggregateRoot](
        self,
        aggregate_type: type[AggregateT],
        aggregate_id: object,
        logic: Callable[[AggregateT], object],
        *,
        rule: IRuleValidator[AggregateT] | None = None,
    ) -> DryRunResult:
        """Perform a dry run of ``_change``."""
        return self.commands.try_execute(
            lambda work: work.get(aggregate_type, aggregate_id), logic, rule=rule
        )
