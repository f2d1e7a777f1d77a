"""Draws the orders, lists and values for an operation, and checks that it applies to them."""

from tests.model.aggregates.differential.program import NotApplicableError, require


def a_root(program, other_than=()):
    """Return the variable of an order that does not hold any of these lists."""
    variables = [
        variable
        for variable in program.state.roots
        if f"{variable}.lines" not in other_than
        and (program.has_session or variable in program.mapped)
    ]
    require(variables)
    # Preferring one order makes the operations of a program affect each other.
    variable = program.random.choice([variables[0], program.random.choice(variables)])
    program.load(variable)
    program.chosen_ids.add(program.value(variable).id)
    return variable


def a_list(program, name=None, other_than=()):
    """Return the path of a list of lines or of options."""
    name = name or program.random.choice(["lines", "lines", "options"])
    path = f"{a_root(program, other_than)}.lines"
    program.children(path)
    if name == "options":
        path = f"{bind_line(program, path, other_than)}.options"
        program.children(path)
    return path


def two_lists(program, name=None):
    first = a_list(program, name)
    second = a_list(program, first.rpartition(".")[2], other_than=[first])
    return first, second


def bind_line(program, path, other_than=()):
    """Assign a line to a variable, which stays valid when the list changes."""
    index = an_index(program, path)
    lines = program.value(path)
    excluded = [program.value(other) for other in other_than]
    for offset in range(len(lines)):
        candidate = (index + offset) % len(lines)
        if not any(lines[candidate].options is options for options in excluded):
            variable = f"line{next(program.numbers)}"
            program.run(f"{variable} = {path}[{candidate}]")
            return variable
    raise NotApplicableError


def an_index(program, path):
    count = len(program.value(path))
    require(count)
    return program.random.choice([0, 0, 1, -1]) % count


def a_number(program):
    """Return a quantity or a tag. 99 makes the invariant false."""
    return program.random.choice([2, 3, 4, 5, 6, 7, 8, 99])


def a_change_of_values(program, variable):
    """Return a statement that changes a collection of value objects, mostly in place."""
    program.has_changed_in_place = True
    bid = f"Bid({a_number(program)})"
    changes = [
        f"{variable}.bids.append({bid})",
        f"{variable}.bids += [{bid}]",
        f"{variable}.bids = [{bid}, *{variable}.bids]",
        f"{variable}.bids[:1] = [{bid}]",
        f"{variable}.bids.reverse()",
        f"{variable}.bids.clear()",
        f'{variable}.holds.setdefault("x", set()).add({bid})',
        f'{variable}.holds.get("x", set()).discard(Bid(1))',
        f'{variable}.holds["y"] = {{{bid}}}',
        f'{variable}.holds.pop("x", None)',
    ]
    return program.random.choice(changes)


def a_root_with_shipment(program):
    """Return an order's variable. The mapped order must show the same shipment as the plain one."""
    variable = a_root(program)
    shipment = program.value(f"{variable}.shipment")
    require(shipment is not None and shipment not in program.state.shared_children())
    condition = f'{variable}.shipment.sku == "{shipment.sku}"'
    program.run_on_mapped(f'assert {condition}, "a single child differs"')
    return variable


def a_json_list(program, variable):
    program.has_changed_in_place = True
    if program.random.random() < 0.5:
        return f'{variable}.details["tags"]'
    path = f"{variable}.lines"
    program.children(path)
    return f"{path}[{an_index(program, path)}].notes"


def a_change_in_place(program, path):
    number = a_number(program)
    changes = [
        f"{path}.append({number})",
        f"{path} += [{number}]",
        f"{path}.clear()",
        f"{path}[:1] = [True]",  # it equals the stored 1, but is different JSON
    ]
    return program.random.choice(changes)


def a_discarding_call(program, variable, line):
    """Return a statement that reloads a part of an order, and the changes that it would lose."""
    method = f"session.{program.random.choice(['refresh', 'expire'])}"
    overwrite = "with session.no_autoflush: session.get({}, populate_existing=True, options=[{}])"
    order_key = f"Order, {variable}.id"
    of_root = {"priority", "details", "new line"}
    calls = {
        f"{method}({variable})": {*of_root, "quantity"},
        f'{method}({variable}, ["priority"])': {"priority"},
        f'{method}({variable}, ["lines"])': {"new line"},
        f"{method}({line})": {"quantity"},
        f'{method}({line}, ["quantity"])': {"quantity"},
        "session.expire_all()": {*of_root, "quantity"},
        overwrite.format(order_key, "sa.orm.lazyload(Order.lines)"): of_root,
        overwrite.format(order_key, "sa.orm.selectinload(Order.lines)"): {*of_root, "quantity"},
        overwrite.format(f"Line, {line}.id", ""): {"quantity"},
    }
    return program.random.choice(list(calls.items()))


def new_id(program):
    return 5000 + next(program.numbers) if program.scenario.assigns_ids else None


def new_identity(program):
    return f'id={new_id(program)}, sku="new{next(program.numbers)}"'


def new_child(program, path, identity=None):
    identity = identity or new_identity(program)
    if path.endswith("shipment"):
        return f"Shipment({identity}, quantity=2)"
    if path.endswith("options"):
        return f"Option({identity}, quantity=2)"
    options = new_child(program, "options") if program.random.random() < 0.3 else ""
    return f"Line({identity}, quantity=2, notes=[], options=[{options}])"


def prepare_to_share(program, path):
    """Make the owner of this list the former parent of its children, by a flush if it is new."""
    children = program.children(path)
    require_unshared(program, path)
    make_former_parent(program, path.rpartition(".")[0], children)


def make_former_parent(program, variable, children):
    state = program.state
    parent = program.value(variable)
    is_stored_here = all(
        state.stored_parents.get(child) is parent and state.former_parents[child] is parent
        for child in children
    )
    if not is_stored_here:
        require(program.has_session)
        program.run_on_mapped("session.flush()")
        state.former_parents.update(dict.fromkeys(children, parent))


def require_unshared(program, path):
    """If a shared child were appended again, it would be unclear which parent has received it."""
    require(program.state.shared_children().keys().isdisjoint(program.value(path)))


def require_no_sharing(program):
    require(not program.state.shared_children())


def require_removable(program, variable):
    require(program.has_session and program.value(variable) in program.state.stored_orders)
