"""The operations that a program is drawn from. Each runs a few statements of ordinary Python."""

from tests.model.aggregates.differential.operands import (
    a_change_in_place,
    a_change_of_values,
    a_discarding_call,
    a_json_list,
    a_list,
    a_number,
    a_root,
    a_root_with_shipment,
    an_index,
    bind_line,
    make_former_parent,
    new_child,
    new_id,
    new_identity,
    prepare_to_share,
    require_no_sharing,
    require_removable,
    require_unshared,
    two_lists,
)
from tests.model.aggregates.differential.program import NotApplicableError, PlannedError, require
from tests.model.aggregates.differential.scenario import draw

_FLUSHES = ("session.flush()", "session.scalars(sa.select(Order.id)).all()")
_EMPTY_FIELDS = 'details={"tags": []}, bids=[], holds={}, shipment=None'


def run_operations(program):
    """Run up to five operations at the top level, or up to two in a savepoint."""
    for _ in range(program.random.randint(1, 2 if program.depth else 5)):
        if program.state.is_finished:
            return
        program.lists_in_use.clear()
        try:
            draw(program.random, OPERATIONS)(program)
        except NotApplicableError:
            continue


def add_child(program):
    path = a_list(program)
    child = new_child(program, path)
    _run_any(
        program,
        f"{path}.append({child})",
        f"{path}.insert(0, {child})",
        f"{path}.insert(-1, {child})",
        f"{path}.extend([{child}, {new_child(program, path)}])",
        f"{path} += [{child}]",
        f"{path} = [{child}, *{path}]",
        f"{path}[1:1] = [{child}]",
    )


def remove_children(program):
    path = a_list(program)
    index = an_index(program, path)
    _run_any(
        program,
        f"{path}.pop({index})",
        f"{path}.remove({path}[{index}])",
        f"del {path}[{index}]",
        f"del {path}[{index}:{index + 2}]",
        f"del {path}[::2]",
        f"{path} = {path}[1:]",
        f"{path}[:] = {path}[:-1]",
        f"{path}.clear()",
        f"{path} *= 0",
    )


def reorder(program):
    path = a_list(program)
    require(len(program.value(path)) > 1)
    _run_any(
        program,
        f"{path}[0], {path}[-1] = {path}[-1], {path}[0]",
        f"{path}[0], {path}[1] = {path}[1], {path}[0]",
        f"{path}.reverse()",
        f"{path}.sort(key=lambda child: child.sku, reverse=True)",
        f"{path} = {path}[::-1]",
        f"{path}[:] = {path}[::-1]",
        f"{path} *= 1",
        *([f"random.Random(1).shuffle({path})"] if not program.scenario.is_large else []),
    )
    if program.random.random() < 0.5:  # the ORM notices some wrong orphans only if they change
        program.run(f"for child in {path}: child.quantity += 1")


def replace_child(program):
    """Replace a child by a new object, which may have its id, its unique key or its options."""
    require_no_sharing(program)
    path = a_list(program)
    child = f"{path}[{an_index(program, path)}]"
    same_id = f"id={child}.id"
    same_sku = f"sku={child}.sku"
    replacements = [
        new_child(program, path),
        new_child(program, path, f"{same_id}, {same_sku}"),
        new_child(program, path, f'{same_id}, sku="new{next(program.numbers)}"'),
        new_child(program, path, f"id={new_id(program)}, {same_sku}"),
        f"evolve({child}, quantity=4)",
        f"evolve({child}, {new_identity(program)})",
    ]
    program.run(f"replacement = {program.random.choice(replacements)}")
    if program.random.random() < 0.7:
        program.run(f"{child} = replacement")
    else:
        program.run(f"del {child}")
        _maybe_flush(program)
        program.run(f"{path}.append(replacement)")


def replace_by_moved_line(program):
    require_no_sharing(program)
    source, target = two_lists(program, "lines")
    replaced = f"{target}[{an_index(program, target)}]"
    program.run(f"child = {source}.pop({an_index(program, source)})")
    program.run(f"child.sku = {replaced}.sku")
    program.run(f"{replaced} = child")


def duplicate_unique_key(program):
    require(program.style.has_constraints and program.depth == 0)
    path = a_list(program, "lines")
    identity = f"id={new_id(program)}, sku={path}[{an_index(program, path)}].sku"
    program.run(f"{path}.append({new_child(program, path, identity)})")
    program.state.is_finished = True


def remove_then_append(program):
    source, target = two_lists(program)
    require_unshared(program, source)
    if program.random.random() < 0.3:
        target = source
    if program.random.random() < 0.2:
        program.run(f"children = list({source})")
        program.run(f"{source}.clear()")
        _maybe_flush(program)
        program.run(f"{target}.extend(children)")
    else:
        program.run(f"child = {source}.pop({an_index(program, source)})")
        _maybe_flush(program)
        _run_any(program, f"{target}.append(child)", f"{target}.insert(0, child)")


def append_then_remove(program):
    """Append a child to a second list, then finish the move or undo it."""
    source, target = two_lists(program)
    require_unshared(program, source)
    program.run(f"child = {source}[{an_index(program, source)}]")
    program.run(f"{target}.append(child)")
    _maybe_flush(program)
    path = program.random.choice([source, target])
    if program.style.has_backrefs and not program.has_session:
        # Undoing the move would set the child's parent to None, while the first list, which a
        # detached backref cannot find, still shows the child. The reference takes precedence.
        path = source
    if program.value(f"child in {path}"):  # back_populates may have removed it
        program.run(f"{path}.remove(child)")


def exchange(program):
    first, second = two_lists(program)
    require_unshared(program, first)
    require_unshared(program, second)
    if program.style.has_backrefs or program.random.random() < 0.5:
        program.run(f"{first}, {second} = list({second}), list({first})")
    else:  # with back_populates, the first assignment would shift the second index
        first += f"[{an_index(program, first)}]"
        second += f"[{an_index(program, second)}]"
        program.run(f"{first}, {second} = {second}, {first}")


def split_order(program):
    source = a_list(program, "lines")
    require_unshared(program, source)
    program.run(f"child = {source}.pop({an_index(program, source)})")
    _maybe_flush(program)
    _add_order(program, "[child]")


def assign_backref(program):
    require(program.style.has_backrefs)
    source = a_list(program, "lines")
    target = a_root(program, other_than=[source])  # its list may not be loaded
    if program.random.random() < 0.4:
        line = new_child(program, source)
        statement = f"{line.removesuffix(')')}, order={target})"
        program.run(statement, on_plain=f"{target}.lines.append({line})")
        return
    prepare_to_share(program, source)
    program.run(f"child = {source}[{an_index(program, source)}]")
    if program.has_session and program.random.random() < 0.3:
        # The list shows the removal only if the backref is loaded.
        program.run_on_mapped("child.order")
        program.run("child.order = None", on_plain=f"{source}.remove(child)")
    else:
        program.run(f"child.order = {target}", on_plain=f"{target}.lines.append(child)")


def bypass_list(program):
    """Delete a child through the session, or assign its foreign key. Either leaves a stale list."""
    require(program.has_session)
    require_no_sharing(program)
    source = a_list(program)
    index = an_index(program, source)
    child = f"{source}[{index}]"
    require(program.value(child) in program.state.stored_parents)
    # The classes of map_aggregate have no field for the foreign key.
    if source.endswith("options") or program.style.keeps_order or program.random.random() < 0.5:
        program.run(f"session.delete({child})", on_plain=f"del {child}")
    else:
        target = a_root(program, other_than=[source])
        prepare_to_share(program, source)
        move = f"{target}.lines.append({source}.pop({index}))"
        program.run(f'{child}.order_id = "{program.value(target).id}"', on_plain=move)
    # As in SQLAlchemy, a savepoint's rollback would leave the reloaded list without the child.
    if program.random.random() < 0.5 and _can_reload(program) and program.depth == 0:
        program.run_on_mapped("session.flush()")
        program.run_on_mapped("session.expire_all()")
    else:
        _maybe_flush(program)
        program.state.is_finished = True


def share_children(program):
    source, target = two_lists(program)
    prepare_to_share(program, source)
    _run_any(
        program,
        f"{target}.append({source}[{an_index(program, source)}])",
        f"{target}.extend({source})",
        f"{target} = list({source})",
    )


def give_to_two_parents(program):
    first, second = two_lists(program)
    if program.random.random() < 0.5:
        program.run(f"child = {new_child(program, first)}")
    else:
        source = a_list(program, first.rpartition(".")[2], other_than=[first, second])
        prepare_to_share(program, source)
        program.run(f"child = {source}[{an_index(program, source)}]")
    program.run(f"{first}.append(child)")
    program.run(f"{second}.append(child)")


def list_twice(program):
    path = a_list(program)
    require_unshared(program, path)
    _run_any(
        program,
        f"{path}.append({path}[{an_index(program, path)}])",
        f"{path}.extend([{new_child(program, path)}] * 2)",
        f"{path} *= 2",
    )
    _maybe_flush(program)
    if program.random.random() < 0.3:
        program.run(f"{path}.pop()")


def merge_orders(program):
    source, target = two_lists(program, "lines")
    variable = source.removesuffix(".lines")
    require_removable(program, variable)
    prepare_to_share(program, source)
    program.run(f"{target}.extend({source})")
    _maybe_flush(program)
    program.remove_root(variable)


def order_again(program):
    variable = a_root(program)
    prepare_to_share(program, f"{variable}.lines")
    if program.random.random() < 0.5:
        _add_order(program, f"list({variable}.lines)")
    else:
        name = f"order{next(program.numbers)}"
        program.run(f'{name} = evolve({variable}, id="{name}", {_EMPTY_FIELDS})')
        program.add_root(name)


def append_evolved_line(program):
    """The new line has the same option objects as the original."""
    path = a_list(program, "lines")
    line = bind_line(program, path)
    prepare_to_share(program, f"{line}.options")
    program.run(f"{path}.append(evolve({line}, {new_identity(program)}, notes=[]))")


def assign_shipment(program):
    require_no_sharing(program)
    path = f"{a_root(program)}.shipment"
    _run_any(program, f"{path} = {new_child(program, path)}", f"{path} = None")


def change_shipment(program):
    path = f"{a_root_with_shipment(program)}.shipment"
    _run_any(
        program,
        f"{path}.quantity = {a_number(program)}",
        f"{path} = evolve({path}, quantity=4)",
        f"{path} = evolve({path}, {new_identity(program)})",
        f"{path} = {path}",
    )


def move_shipment(program):
    """Give a shipment to an order that may have one, before or after it leaves its own order."""
    require_no_sharing(program)
    source = a_root_with_shipment(program)
    target = a_root(program, other_than=[f"{source}.lines"])
    program.run(f"child = {source}.shipment")
    match program.random.choice(["clear first", "assign first", "share", "exchange"]):
        case "clear first":
            program.run(f"{source}.shipment = None")
            _maybe_flush(program)
            program.run(f"{program.random.choice([source, target, target])}.shipment = child")
        case "assign first":
            program.run(f"{target}.shipment = child")
            _maybe_flush(program)
            program.run(f"{program.random.choice([source, source, target])}.shipment = None")
        case "share":
            make_former_parent(program, source, [program.value("child")])
            program.run(f"{target}.shipment = child")
        case "exchange":
            require(not program.style.has_constraints)  # the database checks each row's key
            program.run(f"{source}.shipment, {target}.shipment = {target}.shipment, child")


def change_values(program):
    program.run(a_change_of_values(program, a_root(program)))


def copy_object(program):
    require_no_sharing(program)
    require(not program.state.events)  # a copy of the root would have them too
    function = program.random.choice(["copy", "deepcopy"])
    path = a_list(program)
    child = f"{path}[{an_index(program, path)}]"
    variable = a_root(program)
    name = f"copy{next(program.numbers)}"
    program.may_warn = True
    program.state.copy_function = function
    program.state.is_finished = True
    program.lists_in_use.clear()  # a shallow copy shares the lists themselves
    match program.random.choice(["root", "replaced child", "added child"]):
        case "root":
            program.run(f"{name} = copy.{function}({variable})")
            program.run(f'{name}.id = "{name}"')
            program.add_root(name)
        case "replaced child":
            program.run(f"{name} = copy.{function}({child})")
            program.run(f"{name}.quantity = 6")
            program.run(f"{child} = {name}")
        case "added child":
            program.run(f"{name} = copy.{function}({child})")
            program.run(f"{name}.id = {new_id(program)}")
            program.run(f'{name}.sku = "{name}"')
            program.run(f"{path}.append({name})")
    _maybe_flush(program)


def assign(program):
    number = a_number(program)
    if program.random.random() < 0.6:
        path = a_list(program)
        program.run(f"{path}[{an_index(program, path)}].quantity = {number}")
    else:
        variable = a_root(program)
        _run_any(
            program, f"{variable}.priority += 1", f'{variable}.details = {{"tags": [{number}]}}'
        )


def change_all_children(program):
    path = a_list(program, "lines")
    children = f"[*{path}, *(option for line in {path} for option in line.options)]"
    program.run(f"for child in {children}: child.quantity += 1")


def change_batch(program):
    require(program.state.batch and program.has_session)
    program.chosen_ids.update(order.id for order in program.state.batch)
    _run_any(
        program,
        "for order in batch: order.priority += 1",
        "for order in batch: order.lines[0].quantity += 1",
    )


def change_in_place(program):
    path = a_json_list(program, a_root(program))
    program.run(a_change_in_place(program, path))


def change_held_value(program):
    program.run(f"numbers = {a_json_list(program, a_root(program))}")
    program.run("numbers.append(4)")
    _maybe_flush(program)
    _run_any(program, "numbers.append(5)", "numbers.pop()")


def share_value(program):
    first = a_root(program)
    second = a_root(program, other_than=[f"{first}.lines"])
    program.has_changed_in_place = True
    program.run(f"{first}.details = {second}.details")
    _maybe_flush(program)
    program.run(f'{second}.details["tags"].append(6)')
    # A reload would separate the two values in the mapped objects only.
    program.run(f"{first}.details = copy.deepcopy({first}.details)")


def collect_event(program):
    program.state.events.append(_collect_event(program, a_root(program)))


def create_order(program):
    _add_order(program, f"[{new_child(program, 'lines')}]")


def remove_order(program):
    """Remove an order. Then perhaps look for it, and perhaps add it again or replace it."""
    variable = a_root(program)
    require_removable(program, variable)
    order_id = program.value(variable).id
    program.remove_root(variable)
    match program.random.choice(["query", "get", "flush", None, None]):
        case "query":
            _assert_gone(program, f'"{order_id}" not in session.scalars(sa.select(Order.id)).all()')
        case "get" if program.has_work:
            _assert_gone(program, f'not is_found(work, Order, "{order_id}")')
        case "get" | "flush":
            program.run_on_mapped("session.flush()")
            _assert_gone(program, f'session.get(Order, "{order_id}") is None')
    match program.random.choice(["add again", "replace", None]):
        case "add again":
            program.add_root(variable)
        case "replace":
            _add_order(program, f"[{new_child(program, 'lines')}]", order_id)


def flush(program):
    require(program.has_session)
    program.run_on_mapped(program.random.choice(_FLUSHES))


def reload(program):
    require(_can_reload(program))
    _flush_and_reload(program, a_root(program))


def discard_change(program):
    require(_can_reload(program))
    variable = a_root(program)
    if not program.scenario.is_large and program.random.random() < 0.5:
        in_json = a_change_in_place(program, a_json_list(program, variable))
        change = program.random.choice([in_json, a_change_of_values(program, variable)])
    else:
        path = f"{variable}.lines"
        changes = [
            f"{variable}.priority += 1",
            f"{path}.reverse()",
            f"{path}.append({new_child(program, path)})",
        ]
        # With back_populates, a removal also changes the line, which the order's reload leaves out.
        if not program.style.has_backrefs:
            changes.append(f"del {path}[:1]")
        change = program.random.choice(changes)
    _discard(program, variable, change)


def discard_some_changes(program):
    """Raise an event for up to two changes. No reload may then discard any of them."""
    require(_can_reload(program))
    variable = a_root(program)
    path = f"{variable}.lines"
    program.run_on_mapped("session.flush()")
    program.children(path)
    line = bind_line(program, path)
    call, discarded = a_discarding_call(program, variable, line)
    if program.random.random() < 0.5:
        program.run(f"{variable}.priority += 1")
        program.run_on_mapped("session.flush()")
    # A lazy load would flush some of the chosen changes, and the model could not tell which.
    program.run_on_mapped(f"{variable}.priority, [line.quantity for line in {path}]")
    changes = {
        "priority": f"{variable}.priority += 1",
        "details": f'{variable}.details["tags"].append(2)',
        "quantity": f"{line}.quantity += 1",
        "new line": f"{path}.append({new_child(program, path)})",
    }
    chosen = program.random.sample(list(changes), program.random.choice([0, 1, 1, 2, 2, 2]))
    for name in chosen:
        program.run(changes[name])
    program.state.events.append(_collect_event(program, variable))
    if discarded.isdisjoint(chosen):
        program.run_on_mapped(call)
    elif "populate_existing" in call:
        program.run_on_mapped(call)
        program.state.has_overwritten_change = True
        program.state.is_finished = True
    else:
        program.run_on_mapped(f'assert is_refused(lambda: {call}), "a change was discarded"')


def nest(program):
    """Run operations in a savepoint or an inner command, which may then fail."""
    require(program.has_session and program.depth < 2)
    require_no_sharing(program)  # a rollback reloads the lists
    is_failing = program.random.random() < 0.5

    def body():
        run_operations(program)
        if is_failing:
            program.log("raise PlannedError")
            raise PlannedError

    # In a unit of work or a plain session, app.execute would start a separate transaction.
    if program.scenario.entry_point in ("execute", "handler") and program.random.random() < 0.7:
        program.run_as_inner_command(body)
    else:
        program.run_in_savepoint(body)


def reload_change_in_place(program):
    require(program.has_session)
    require_no_sharing(program)
    variable = a_root(program)
    program.run(a_change_in_place(program, a_json_list(program, variable)))
    _flush_and_reload(program, variable)


def discard_change_in_place(program):
    require(program.has_session)
    require_no_sharing(program)
    variable = a_root(program)
    _discard(program, variable, a_change_in_place(program, a_json_list(program, variable)))


def change_column_default(program):
    require(program.has_session and program.style.is_declarative)
    path = a_list(program, "lines")
    for _ in range(2):
        program.run(f"{path}.append(Line({new_identity(program)}, quantity=1, options=[]))")
    program.run_on_mapped("session.flush()")
    program.has_changed_in_place = True
    program.run(f"{path}[-1].notes.append(3)")


def update_in_bulk(program):
    require(program.has_session)
    first = a_root(program)
    second = a_root(program, other_than=[f"{first}.lines"])
    order_ids = [program.value(first).id, program.value(second).id]
    update = f'sa.update(Order).where(Order.id.in_({order_ids})).values(details={{"tags": []}})'
    update += ".execution_options(pragmatic_ddd_skip_invariants=True)"
    on_plain = f'for order in {first}, {second}: order.details = {{"tags": []}}'
    program.run(f"session.execute({update})", on_plain=on_plain)
    program.has_changed_in_place = True
    program.run(f'{first}.details["tags"].append(7)')


# Each operation with its weight.
OPERATIONS = {
    add_child: 5,
    remove_children: 4,
    reorder: 4,
    replace_child: 5,
    replace_by_moved_line: 1,
    duplicate_unique_key: 1,
    remove_then_append: 6,
    append_then_remove: 5,
    exchange: 1,
    split_order: 1,
    assign_backref: 5,
    bypass_list: 3,
    share_children: 2,
    give_to_two_parents: 1,
    list_twice: 1,
    merge_orders: 2,
    order_again: 1,
    append_evolved_line: 1,
    assign_shipment: 4,
    change_shipment: 4,
    move_shipment: 6,
    change_values: 6,
    copy_object: 2,
    assign: 4,
    change_all_children: 2,
    change_batch: 6,
    change_in_place: 4,
    change_held_value: 1,
    share_value: 1,
    collect_event: 5,
    create_order: 1,
    remove_order: 5,
    flush: 3,
    reload: 3,
    discard_change: 2,
    discard_some_changes: 8,
    nest: 10,
    reload_change_in_place: 4,
    discard_change_in_place: 3,
    change_column_default: 2,
    update_in_bulk: 1,
}


def _add_order(program, lines, order_id=None):
    variable = f"order{next(program.numbers)}"
    fields = f'id="{order_id or variable}", priority=7, {_EMPTY_FIELDS}, lines={lines}'
    program.run(f"{variable} = Order({fields})")
    program.add_root(variable)


def _assert_gone(program, condition):
    program.run_on_mapped(f'assert {condition}, "a removed order was found"')


def _collect_event(program, variable):
    order_id = program.value(variable).id
    number = next(program.numbers)
    event = f'OrderTouched(aggregate_id="{order_id}", number={number})'
    program.run_on_mapped(f"{variable}.collect_event({event})")
    return order_id, number


def _run_any(program, *statements):
    program.run(program.random.choice(statements))


def _maybe_flush(program):
    if program.has_session and program.random.random() < 0.5:
        flush(program)


def _flush_and_reload(program, variable):
    program.run_on_mapped("session.flush()")
    reloads = [
        f"session.refresh({variable})",
        f"session.expire({variable})",
        "session.expire_all()",
        f'session.get(Order, "{program.value(variable).id}", populate_existing=True)',
    ]
    program.run_on_mapped(program.random.choice(reloads))


def _discard(program, variable, change):
    program.run_on_mapped("session.flush()")
    # A lazy load after the change would flush it.
    program.run_on_mapped(f"{variable}.priority, [line.quantity for line in {variable}.lines]")
    program.run_on_mapped(change)
    program.run_on_mapped(f"session.{program.random.choice(['refresh', 'expire'])}({variable})")


def _can_reload(program):
    """A reload shows a child in one list only, which plain objects cannot imitate."""
    # VALUE_TRACKING_OPERATIONS has this combination.
    is_left_out = program.scenario.is_large and program.has_changed_in_place
    return program.has_session and not is_left_out and not program.state.shared_children()
