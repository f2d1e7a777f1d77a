"""The plain objects, and what the rule demands of a commit in their state."""

import collections

import attrs

from tests.model.aggregates.differential.styles import is_valid


@attrs.define(eq=False, kw_only=True)
class Option:
    id: int | None = None
    sku: str
    quantity: int


@attrs.define(eq=False, kw_only=True)
class Shipment:
    id: int | None = None
    sku: str
    quantity: int


@attrs.define(eq=False, kw_only=True)
class Line:
    id: int | None = None
    sku: str
    quantity: int
    notes: list = attrs.field(factory=list)
    # A relationship copies the list that is assigned to it.
    options: list = attrs.field(converter=list)


@attrs.define(eq=False, kw_only=True)
class Order:
    id: str
    priority: int
    details: dict
    bids: list
    holds: dict
    lines: list = attrs.field(converter=list)
    shipment: Shipment | None


CLASSES = {plain_class.__name__: plain_class for plain_class in (Order, Line, Option, Shipment)}


def children_of(parent):
    if isinstance(parent, Order):
        return [*parent.lines, *filter(None, [parent.shipment])]
    return parent.options


def _remove(parent, child):
    if isinstance(child, Shipment):
        parent.shipment = None
    else:
        (parent.lines if isinstance(child, Line) else parent.options).remove(child)


def evolve(original, **changes):
    """Do what ``attrs.evolve`` does, also for a declarative class."""
    plain_class = CLASSES[type(original).__name__]
    fields = {name: getattr(original, name) for name in attrs.fields_dict(plain_class)}
    return type(original)(**(fields | changes))


@attrs.define
class Decision:
    """Why a commit must be refused, if it must. The first three also end a joined command."""

    sharing: str | None = None
    has_unfinished_move: bool = False
    has_duplicate_key: bool = False
    has_false_invariant: bool = False
    has_overwritten_change: bool = False
    is_refusal_optional: bool = False

    @property
    def required_refusal(self):
        if self.has_duplicate_key:
            return self.sharing or "a unique key is duplicated"
        if self.has_false_invariant:
            return self.sharing or "an invariant is false"
        if self.has_overwritten_change:
            return self.sharing or "a query has overwritten the change of an event"
        return self.sharing

    @property
    def allows_refusal(self):
        return (
            self.is_refusal_optional
            or self.has_unfinished_move
            or self.required_refusal is not None
        )


class PlainState:
    """Everything that the rollback of a savepoint restores.

    Attributes:
        roots: The orders that have not been removed, by the name of their variable.
        batch: More orders, which the program loads with one query.
        stored_orders: The objects that stand for the rows at the start.
        stored_parents: The parent of each child at the start.
        former_parents: The parent from which a child would move if another one received it.
        events: The aggregate id and the number of each collected event.
        copy_function: ``copy`` or ``deepcopy``, if an object comes from that function.
        has_overwritten_change: Whether a query has overwritten a change with an unflushed event.
        is_finished: Whether the commit must follow, because Python does not define what further
            statements would do.
    """

    def __init__(self, orders):
        self.roots = {order.id: order for order in orders if not order.id.startswith("batch")}
        self.batch = [order for order in orders if order.id.startswith("batch")]
        self.stored_orders = set(orders)
        self.stored_parents = {child: parents[0] for child, parents in self.parents().items()}
        self.former_parents = dict(self.stored_parents)
        self.events = []
        self.copy_function = None
        self.has_overwritten_change = False
        self.is_finished = False

    @property
    def orders(self):
        return [*self.roots.values(), *self.batch]

    def parents(self):
        """Return the surviving parents of each child, once for each time that they list it."""
        lines = dict.fromkeys(line for order in self.orders for line in order.lines)
        parents = collections.defaultdict(list)
        for parent in [*self.orders, *lines]:
            for child in children_of(parent):
                parents[child].append(parent)
        return parents

    def shared_children(self):
        return {child: parents for child, parents in self.parents().items() if len(parents) > 1}

    def decide(self, style):
        """Finish the implicit moves. Without a backref, a commit must refuse them instead."""
        decision = Decision(is_refusal_optional=self.copy_function == "deepcopy")
        decision.has_overwritten_change = self.has_overwritten_change
        if self.copy_function == "copy":
            decision.sharing = "an object is a shallow copy"
            return decision
        for child, parents in self.shared_children().items():
            former_parent = self.former_parents.get(child)
            if len(set(parents)) < len(parents):
                decision.sharing = f"{child.sku} is listed twice"
            elif len(parents) > 2 or former_parent not in parents:
                decision.sharing = f"{child.sku} is listed by two new parents"
            else:
                _remove(former_parent, child)
                decision.has_unfinished_move |= (
                    isinstance(child, Shipment) or not style.has_backrefs
                )
                # A parent that got the child in this transaction, before a flush, is both a former
                # and a new parent.
                decision.is_refusal_optional |= self.stored_parents.get(child) not in parents
        keys = [(order.id, line.sku) for order in self.orders for line in order.lines]
        decision.has_duplicate_key = style.has_constraints and len(set(keys)) < len(keys)
        decision.has_false_invariant = style.has_invariant and not all(map(is_valid, self.orders))
        return decision
