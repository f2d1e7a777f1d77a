"""Named business operations, which events record as their cause."""

from collections.abc import Iterator, Mapping
from typing import ClassVar

import attrs

from pragmatic_ddd.domain.events import DomainEvent
from pragmatic_ddd.domain.names import checked_name, coded_attributes, is_name
from pragmatic_ddd.errors import OperationError


@attrs.frozen
class EntityOperation:
    """A named business operation.

    Attributes:
        code: Stable name, such as ``shop.order.pay``; events carry it as their cause.
        description: A description in business terms.

    Raises:
        TypeError: The code is not a valid name.
    """

    code: str = attrs.field(validator=is_name)
    description: str = attrs.field(default="", eq=False)


class OperationRegistry:
    """Base class for listing a model's operations.

    Declare the operations as class attributes, and pass the registry to an aggregate class:

    >>> from pragmatic_ddd import AggregateRoot
    >>> class BasketOperations(OperationRegistry):
    ...     EXPIRE = EntityOperation("shop.basket.expire", "the customer did not return")
    >>> class BasketEmptied(DomainEvent, name="shop.basket.emptied"): ...
    >>> class Basket(AggregateRoot, name="shop.basket", operations=BasketOperations):
    ...     id: str
    ...
    ...     def expire(self) -> None:
    ...         self.record_operation(BasketOperations.EXPIRE)
    ...         self.collect_event(BasketEmptied(aggregate_id=self.id))
    >>> basket = Basket(id="b1")
    >>> basket.expire()
    >>> basket.triggered_events.snapshot()[0].operation_code
    'shop.basket.expire'

    A duplicate code raises ``TypeError`` when the class is defined.

    Every registry also accepts the built-in operations ``NEW`` and ``DELETE``, whose codes are
    their names. A registry may use these names or codes for operations of its own. Neither is
    recorded automatically.

    An event gets the code of the operation that was recorded last, which is also sent as the header
    ``operation-code``. Without a registry, operations are optional and any code is accepted.

    A commit clears ``triggered_operations``, and so does a rollback for a loaded aggregate. Rolling
    back a savepoint discards its events but keeps its operations.
    """

    NEW = EntityOperation("NEW", "created")
    DELETE = EntityOperation("DELETE", "deleted")

    __built_in: ClassVar[Mapping[str, EntityOperation]] = {"NEW": NEW, "DELETE": DELETE}
    _operations: ClassVar[Mapping[str, EntityOperation]] = {}

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        cls._operations = coded_attributes(cls, EntityOperation, skip=OperationRegistry)
        for name, built_in in cls.__built_in.items():
            # Do not hide the attribute of a mixin that is listed after this class.
            if getattr(cls, name) is built_in and hasattr(super(), name):
                setattr(cls, name, getattr(super(), name))

    @classmethod
    def operations(cls) -> tuple[EntityOperation, ...]:
        """Return the declared operations in order, inherited ones first, but no built-in ones."""
        return tuple(cls._operations.values())

    @classmethod
    def find(cls, code: str) -> EntityOperation | None:
        """Return the declared or built-in operation with the given code, or ``None``."""
        return cls._operations.get(code, cls.__built_in.get(code))


@attrs.define(eq=False)
class TriggeredOperations:
    """The codes of the operations recorded on an aggregate, in order."""

    _codes: list[str] = attrs.field(factory=list, init=False)

    def __copy__(self) -> TriggeredOperations:
        copied = TriggeredOperations()
        copied._codes.extend(self._codes)
        return copied

    def __len__(self) -> int:
        return len(self._codes)

    def __iter__(self) -> Iterator[str]:
        return iter(self._codes)

    @property
    def last(self) -> str | None:
        """The code of the most recent operation, or ``None``."""
        return self._codes[-1] if self._codes else None

    def add(self, operation: EntityOperation | str) -> None:
        """Append an operation."""
        self._codes.append(code_of(operation))

    def clear(self) -> None:
        """Remove all operations."""
        self._codes.clear()

    def has_operation(self, operation: EntityOperation | str) -> bool:
        """Return whether the operation was recorded."""
        return code_of(operation) in self._codes

    def has_all_operations(self, *operations: EntityOperation | str) -> bool:
        """Return whether all given operations were recorded; ``True`` without arguments."""
        return all(self.has_operation(operation) for operation in operations)

    def has_any_operation(self, *operations: EntityOperation | str) -> bool:
        """Return whether any given operation was recorded; ``False`` without arguments."""
        return any(self.has_operation(operation) for operation in operations)


def code_of(operation: EntityOperation | str) -> str:
    """Return an operation's code, or validate and return a code.

    Raises:
        TypeError: The argument is neither an ``EntityOperation`` nor a valid code.
    """
    if isinstance(operation, EntityOperation):
        return operation.code
    return checked_name(operation, "operation")


def checked_registry(registry: object, owner: str) -> type[OperationRegistry]:
    """Validate an operation registry and return it.

    Raises:
        TypeError: The argument is not an ``OperationRegistry`` subclass.
    """
    if not isinstance(registry, type) or not issubclass(registry, OperationRegistry):
        raise TypeError(
            f"operations of {owner} must be an OperationRegistry subclass, got {registry!r}"
        )
    return registry


Registry = type[OperationRegistry] | None


def checked_operation(
    operation: EntityOperation | str, registry: Registry, aggregate_name: str
) -> str:
    """Check an operation against the aggregate's registry and return its code.

    Raises:
        OperationError: There is a registry, and the operation is not in it.
        TypeError: ``operation`` is neither an ``EntityOperation`` nor a valid code.
    """
    code = code_of(operation)
    if registry is not None and registry.find(code) is None:
        raise OperationError(aggregate_name, code)
    return code


def caused_event(
    event: DomainEvent,
    registry: Registry,
    aggregate_name: str,
    *,
    named: EntityOperation | str | None,
    recorded: str | None,
) -> DomainEvent:
    """Return the event with its operation: ``named``, else its own, else ``recorded``.

    Raises:
        OperationError: There is a registry, and the operation is missing or not registered.
    """
    if named is not None:
        return event.caused_by(checked_operation(named, registry, aggregate_name))
    own = event.operation_code
    if own is None and recorded is not None:
        return event.caused_by(recorded)
    if registry is not None:
        if own is None:
            raise OperationError(aggregate_name, None, event.event_type)
        checked_operation(own, registry, aggregate_name)
    return event
