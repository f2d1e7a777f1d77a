"""The changes that can be drawn. Some have reads in the middle, where an autoflush can do harm."""

import copy

from tests.model.aggregates.twins.program import Program, require
from tests.model.aggregates.twins.reads import FILTERABLE_READS, READS, READS_AND_FLUSH, draw_reads
from tests.model.aggregates.twins.tables import INITIAL_ROWS, delete_row, find_ids


def draw_program(seed):
    program = Program(seed)
    _draw_changes(program, at_most=4)
    return program


def append_line(program):
    order_id = program.choose_id("orders")
    program.write(f"{_order(order_id)}.lines.append({_new_line(program, order_id)})")


def add_line_with_foreign_key(program):
    require(program.style.is_declarative)
    order_id = program.choose_id("orders")
    program.write(f"session.add({_new_line(program, order_id, f'order_id={order_id}')})")


def list_line_that_has_its_order(program):
    require(program.style.has_backref)
    order_id = program.choose_id("orders")
    line_id = next(program.new_ids)
    line = _new_line(program, order_id, "order=order", line_id=line_id)
    program.write(f"order = {_order(order_id)}")
    program.write(program.choose([f"order.lines.append({line})", f"order.lines.insert(0, {line})"]))
    program.backref_lines.add(line_id)


def build_line_then_decide(program):
    order_id = program.choose_id("orders")
    line_id = next(program.new_ids)
    has_order = program.style.has_backref and program.chance(0.5)
    arguments = [f"order={_order(order_id)}"] if has_order else []
    program.write(f"line = {_new_line(program, order_id, *arguments, line_id=line_id)}")
    row = program.rows["lines"].pop(line_id)
    if has_order:
        program.backref_lines.add(line_id)
    # By exception 2, a flush would store a line that has its order.
    draw_reads(program, READS if has_order else READS_AND_FLUSH)
    if program.chance(0.7):
        uses_session = has_order and program.chance(0.6)
        add = "session.add" if uses_session else f"{_order(order_id)}.lines.append"
        program.write(f"{add}(line)")
        program.rows["lines"][line_id] = row
        return
    if has_order:
        program.write("line.order = None")
        program.backref_lines.remove(line_id)
    if program.style.is_declarative:  # the commit rejects a line that its product still lists
        program.write("line.product = None")


def add_order(program):
    customer_id = program.choose_id("customers")
    order_id = next(program.new_ids)
    program.rows["orders"][order_id] = {"customer_id": customer_id}
    lines = ", ".join(_new_line(program, order_id) for _ in range(program.random.randint(0, 2)))
    name = program.class_name("Order", order_id)
    program.write(f"work.add({name}(id={order_id}, customer_id={customer_id}, lines=[{lines}]))")


def change_quantity(program):
    order_id, line_id = _choose_line(program)
    program.write(f"line_of({_order(order_id)}, {line_id}).quantity += 1")
    program.rows["lines"][line_id]["quantity"] += 1


def remove_line(program):
    order_id, line_id = _choose_line(program)
    if program.style.has_backref and program.chance(0.25):
        program.write(f"line_of({_order(order_id)}, {line_id}).order = None")
    else:
        program.write(f"pop({_order(order_id)}, {line_id})")
    program.orphan(line_id)


def delete_line(program):
    _, line_id = _choose_line(program)
    program.write(f"session.delete(session.get(Line, {line_id}))")
    delete_row(program.rows, "lines", line_id)


def reuse_unique_key(program):
    order_id, line_id = _choose_line(program)
    sku = program.rows["lines"][line_id]["sku"]
    program.write(f"pop({_order(order_id)}, {line_id})")
    program.orphan(line_id)
    draw_reads(program, READS_AND_FLUSH)
    program.write(f"{_order(order_id)}.lines.append({_new_line(program, order_id, sku=sku)})")


def replace_lines(program):
    order_id = program.choose_id("orders")
    lines = _edited_lines(program, order_id, keeps_ids=program.chance(0.4))
    program.write(f"{_order(order_id)}.lines = [{lines}]")
    # A new line under an old id takes over the row, but not the children.
    for line_id in find_ids(program.rows, "lines", "order_id", order_id):
        for option_id in find_ids(program.rows, "options", "line_id", line_id):
            delete_row(program.rows, "options", option_id)


def merge_order(program):
    require(program.style.is_declarative)
    order_id = program.choose_id("orders")
    lines = _edited_lines(program, order_id, keeps_ids=True)
    version = f"{_order(order_id)}.version"
    name = program.class_name("Order", order_id)
    program.write(f"session.merge({name}(id={order_id}, version={version}, lines=[{lines}]))")


def merge_line(program):
    require(program.style.is_declarative)
    order_id, line_id = _choose_line(program)
    parent = f"order_id={order_id}"
    if program.style.has_backref and program.chance(0.5):
        parent = f"order={_order(order_id)}"
        program.backref_lines.add(line_id)
    line = _new_line(program, order_id, parent, line_id=line_id, may_load_product=False)
    program.write(f"session.merge({line})")


def release_holds(program):
    program.write("session.execute(sa.delete(Hold))")
    program.rows["holds"].clear()


def reassign_line(program):
    require(program.style.is_declarative)
    order_id, line_id = _choose_line(program)
    target_id = program.choose_id("orders", excluding=[order_id])
    program.write(f"line = session.get(Line, {line_id})")
    if program.style.has_backref and program.chance(0.7):
        program.write(f"line.order = {_order(target_id)}")
        if program.chance(0.5):
            program.write("line.order.lines.append(line)")
            program.backref_lines.add(line_id)
    else:
        program.write(f"line.order_id = {target_id}")
    program.rows["lines"][line_id]["order_id"] = target_id


def move_line(program):
    order_id, line_id = _choose_line(program)
    target_id = program.choose_id("orders", excluding=[order_id])
    # SQLAlchemy fails if anything autoflushes during the move, so load the target first.
    program.write(f"target = {_order(target_id)}.lines")
    program.write(f"target.append(pop({_order(order_id)}, {line_id}))")
    program.rows["lines"][line_id]["order_id"] = target_id


def reassign_order(program):
    order_id = program.choose_id("orders")
    customer_id = program.choose_id("customers")
    if program.style.is_declarative and program.chance(0.5):
        program.write(f"{_order(order_id)}.customer = work.get(Customer, {customer_id})")
    else:
        program.write(f"{_order(order_id)}.customer_id = {customer_id}")
    program.rows["orders"][order_id]["customer_id"] = customer_id


def delete_root(program):
    name, table, root_id = _choose_root(program)
    # Otherwise the twin could delete a removed order twice.
    require(name == "Order" or not program.removed_root)
    _flush_changed_lists(program)
    program.write(f"session.delete(work.get({name}, {root_id}))")
    delete_row(program.rows, table, root_id)


def remove_root(program):
    _require_first_removal(program)
    root = _choose_root(program)
    if program.orphaned:
        _flush_changed_lists(program)
    _remove(program, *root)


def join_customers(program):
    _require_first_removal(program)
    removed_id = program.choose_id("customers")
    kept_id = program.choose_id("customers", excluding=[removed_id])
    if program.chance(0.5):
        _remove(program, "Customer", "customers", removed_id)
        # Not even a flush may delete a root to which another aggregate refers.
        draw_reads(program, READS_AND_FLUSH)
    program.write(f"for order in session.query(Order).filter_by(customer_id={removed_id}).all():")
    program.write(f"    order.customer_id = {kept_id}")
    for order_id in find_ids(program.rows, "orders", "customer_id", removed_id):
        program.rows["orders"][order_id]["customer_id"] = kept_id
    if not program.removed_root:
        _remove(program, "Customer", "customers", removed_id)


def join_orders(program):
    _require_first_removal(program)
    removed_id = program.choose_id("orders")
    kept_id = program.choose_id("orders", excluding=[removed_id])
    line_ids = find_ids(program.rows, "lines", "order_id", removed_id)
    require(program.backref_lines.isdisjoint(line_ids))  # see _choose_line
    _remove(program, "Order", "orders", removed_id)
    # By exception 1, any other read could delete the lines.
    draw_reads(program, FILTERABLE_READS)
    program.write(f"target = {_order(kept_id)}.lines")
    if program.style.has_backref:
        program.write("target.extend(list(removed.lines))")
    else:
        program.write("while removed.lines: target.append(removed.lines.pop())")
    for line_id in line_ids:
        program.rows["lines"][line_id]["order_id"] = kept_id


def savepoint(program):
    require(not program.is_in_savepoint)
    rows_before = copy.deepcopy(program.rows)
    rolls_back = program.chance(0.5)
    program.note_possible_flush()
    program.is_in_savepoint = True
    with program.block(f"with savepoint(session, rolls_back={rolls_back}):"):
        _draw_changes(program, at_most=2)
    program.is_in_savepoint = False
    if rolls_back:
        program.rows = rows_before
    program.note_possible_flush()


def without_autoflush(program):
    # By exception 3, the block could still find an orphan that the twin has deleted.
    require(program.autoflushes and not program.orphaned)
    program.autoflushes = False
    with program.block("with session.no_autoflush:"):
        _draw_changes(program, at_most=2)
    program.autoflushes = True


_CHANGES = {
    append_line: 3,
    add_line_with_foreign_key: 2,
    list_line_that_has_its_order: 4,
    build_line_then_decide: 6,
    add_order: 2,
    change_quantity: 1,
    remove_line: 5,
    delete_line: 1,
    reuse_unique_key: 3,
    replace_lines: 3,
    merge_order: 1,
    merge_line: 1,
    release_holds: 1,
    reassign_line: 3,
    move_line: 3,
    reassign_order: 1,
    delete_root: 2,
    remove_root: 3,
    join_customers: 2,
    join_orders: 2,
    savepoint: 2,
    without_autoflush: 3,
}


def _draw_changes(program, *, at_most):
    for _ in range(program.random.randint(1, at_most)):
        program.draw_step(_CHANGES)
        draw_reads(program, READS_AND_FLUSH)


def _order(order_id):
    return f"work.get(Order, {order_id})"


def _choose_line(program):
    # By exception 2, only the twin may list such a line twice, so a removal means something else.
    line_id = program.choose_id("lines", excluding=program.backref_lines)
    return program.rows["lines"][line_id]["order_id"], line_id


def _choose_root(program):
    name = program.choose(["Order", "Order", "Order", "Customer"])
    table = f"{name.lower()}s"
    return name, table, program.choose_id(table)


def _new_line(program, order_id, *arguments, line_id=None, sku=None, may_load_product=True):
    """Add a line to the rows, and return the expression that creates it."""
    quantity = next(program.new_ids)
    line_id = line_id or quantity
    sku = sku or quantity
    product_id = program.choose_id("products")
    row = {"order_id": order_id, "product_id": product_id, "sku": sku, "quantity": quantity}
    program.rows["lines"][line_id] = row
    product = f"product_id={product_id}"
    if may_load_product and program.style.is_declarative and program.chance(0.4):
        product = f"product=work.get(Product, {product_id})"
    name = program.class_name("Line", line_id)
    others = ", ".join([product, *arguments])
    return f"{name}(id={line_id}, sku={sku}, quantity={quantity}, {others})"


def _edited_lines(program, order_id, *, keeps_ids):
    line_ids = []
    for line_id in find_ids(program.rows, "lines", "order_id", order_id):
        if keeps_ids and program.chance(0.6):
            line_ids.append(line_id)
        else:
            program.orphan(line_id)
    line_ids += [next(program.new_ids) for _ in range(program.random.randint(0, 2))]
    return ", ".join(
        _new_line(program, order_id, line_id=line_id, may_load_product=not keeps_ids)
        for line_id in line_ids
    )


def _require_first_removal(program):
    """With one removal that no savepoint rolls back, exception 1 allows only one other result."""
    require(not program.removed_root and not program.is_in_savepoint)


def _flush_changed_lists(program):
    """By exception 4, the listeners differ if one flush changes a list and deletes its parent."""
    has_new_lines = program.rows["lines"].keys() - INITIAL_ROWS["lines"].keys()
    if program.style.has_passive_deletes and (has_new_lines or program.orphaned):
        require(program.autoflushes)
        program.write("session.query(Note).count()")
        program.note_query()


def _remove(program, name, table, root_id):
    program.write(f"work.remove(removed := work.get({name}, {root_id}))")
    program.removed_root = (table, root_id)
