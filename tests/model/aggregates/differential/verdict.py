"""Compares the outcome of a command with the rule. A fault's text starts with its kind."""

import difflib
import json

from sqlalchemy.exc import IntegrityError, InvalidRequestError
from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.exc import DetachedInstanceError

from pragmatic_ddd.errors import ConcurrencyError, PragmaticError
from tests.model.aggregates.differential.plain import Decision, children_of


def find_fault(command, after, warnings):
    """Return the first violation of the rule, or ``None``."""
    if command.error is None:
        faults = [*_commit_faults(command, after), *_warning_faults(command, warnings)]
    else:
        faults = [*_leftovers(command, after), *_error_faults(command)]
    return faults[0] if faults else None


def _commit_faults(command, after):
    program = command.program
    state = program.state
    if reason := command.decision.required_refusal:
        yield f"not refused: {reason}"
    # The rollback before a retry expires a detached parent, which then no longer lists the child.
    is_expired = command.has_met_rival and command.scenario.entry_point == "detached"
    if command.decision.has_unfinished_move and not is_expired:
        yield "not refused: the former parent of a child still lists it"
    if difference := _difference(state.orders, after.orders, program.style):
        yield f"wrong rows:\n{difference}"
    if after.orphans:
        yield f"rows without a parent: {after.orphans}"
    if sorted(after.events) != sorted(state.events):
        yield f"wrong events: expected {state.events}, stored {after.events}"
    for line in (line for order in state.orders for line in order.lines):
        if line in state.stored_parents and line.id not in after.lines_with_attachment:
            yield f"attachment lost: the row of {line.sku} was deleted on the way"
    yield from _version_faults(command, after)


def _version_faults(command, after):
    program = command.program
    originals = {order.id: order for order in command.before.orders}
    ids_with_events = {order_id for order_id, _ in program.state.events}
    for order in program.state.orders:
        if order.id not in originals or order.id not in after.versions:
            continue
        old_version = command.before.versions[order.id]
        new_version = after.versions[order.id]
        versions = f"{order.id} went from version {old_version} to {new_version}"
        is_changed = _difference([originals[order.id]], [order], program.style)
        is_replaced = order not in program.state.stored_orders
        if is_changed or is_replaced or order.id in ids_with_events:
            if new_version <= old_version:
                yield f"version not advanced: {versions}"
        elif order.id not in program.chosen_ids and new_version != old_version:
            yield f"another aggregate was written: {versions}"


def _warning_faults(command, warnings):
    # A handler's failed attempt is always logged.
    has_failed_attempt = command.has_met_rival and command.scenario.entry_point == "handler"
    if warnings and not command.program.may_warn and not has_failed_attempt:
        yield f"unexpected warning: {warnings[0]}"


def _leftovers(command, after):
    before = command.before
    if difference := _difference(before.orders, after.orders, command.scenario.style):
        yield f"raised, but stored rows:\n{difference}"
    for name in ("versions", "orphans", "lines_with_attachment", "events"):
        if getattr(after, name) != getattr(before, name):
            yield f"raised, but changed the {name}: {getattr(after, name)}"


def _error_faults(command):
    error = command.error
    program = command.program
    entry_point = command.scenario.entry_point
    decision = command.decision or Decision()  # only a commit may refuse
    if isinstance(error, AssertionError) and str(error):
        yield str(error)
    elif isinstance(error, IntegrityError) and entry_point in ("session", "handler"):
        # A session raises SQLAlchemy's errors for its own statements, as documented.
        if command.decision is None and program.state.has_overwritten_change:
            # The query has taken a new child from its list, and a savepoint's release has flushed
            # it before the commit could refuse. ``_leftovers`` checks that nothing was stored.
            return
        if not decision.has_duplicate_key or decision.sharing:
            yield f"raw IntegrityError: {error}"
    elif program.state.copy_function == "deepcopy" and _is_deep_copy_rejected(error):
        return
    elif program.state.copy_function == "copy" and "Deferred loader" in str(error):
        return  # SQLAlchemy cannot load an attribute of a shallow copy
    elif not isinstance(error, PragmaticError):
        yield f"raw {type(error).__name__}: {error}"
    elif (
        isinstance(error, ConcurrencyError) and entry_point == "detached" and command.has_met_rival
    ):
        return
    elif not (decision.allows_refusal or program.state.copy_function):
        yield f"refused with {type(error).__name__}: {error}"


def _is_deep_copy_rejected(error):
    """SQLAlchemy itself rejects a second object for a row, and cannot copy or load some state."""
    is_cycle = isinstance(error, AttributeError) and isinstance(error.obj, InstanceState)
    return is_cycle or isinstance(error, InvalidRequestError | DetachedInstanceError)


def _difference(expected_orders, actual_orders, style):
    lines = [line for order in expected_orders for line in order.lines]
    children = [child for parent in [*expected_orders, *lines] for child in children_of(parent)]
    # A plain object does not learn the id that the database generates.
    skus_without_id = {child.sku for child in children if child.id is None}
    expected = _describe(expected_orders, style, skus_without_id)
    actual = _describe(actual_orders, style, skus_without_id)
    difference = difflib.unified_diff(expected, actual, "expected", "stored", lineterm="")
    return "\n".join(list(difference)[:40])


def _describe(orders, style, skus_without_id):
    """Return a row of text for each object. JSON is compared as text, because ``True == 1``."""

    def in_order(children):
        return children if style.keeps_order else sorted(children, key=lambda child: child.sku)

    def fields(child):
        child_id = "generated" if child.sku in skus_without_id else child.id
        return f"{child.sku}: id {child_id}, quantity {child.quantity}"

    text = []
    for order in sorted(orders, key=lambda order: order.id):
        text.append(f"order {order.id}: priority {order.priority}, {json.dumps(order.details)}")
        holds = {key: sorted(bids) for key, bids in sorted(order.holds.items())}
        text.append(f"  bids {order.bids}, holds {holds}")
        if order.shipment is not None:
            text.append(f"  shipment {fields(order.shipment)}")
        for line in in_order(order.lines):
            text.append(f"  line {fields(line)}, notes {json.dumps(line.notes)}")
            text.extend(f"    option {fields(option)}" for option in in_order(line.options))
    return text
