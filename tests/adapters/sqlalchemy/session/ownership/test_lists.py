"""Which parent keeps a child, and what a commit rejects."""

import copy
import cProfile
import pstats

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd.ports import IUnitOfWork
from tests.adapters.sqlalchemy.session.ownership.shop import (
    Address,
    Folder,
    Line,
    Option,
    Order,
    count_lines,
)

UNCHANGED = {"cup": "a", "pot": "a", "tea": "b"}


@pytest.mark.parametrize("queries", [False, True])
def test_a_child_moves_only_once_its_former_parent_has_removed_it(shop, queries):
    with shop.app.session() as session:
        source = session.get(Order, "a")
        session.get(Order, "b").lines.append(source.lines[0])
        if queries:
            assert session.scalar(sa.select(Line.order_id).filter_by(id="cup")) == "b"
        with pytest.raises(UnitOfWorkError, match=r"Order\.lines has the same Line in two parents"):
            session.commit()
        assert shop.owners() == UNCHANGED

        del source.lines[0]
        session.commit()

    assert shop.owners() == UNCHANGED | {"cup": "b"}
    assert shop.versions() == {"a": 2, "b": 2}


def test_moving_a_child_advances_a_former_parent_that_is_not_loaded(shop):
    with shop.app.unit_of_work() as work:
        work.add(Order(id="c", lines=[work.session.get(Line, "cup")]))
        work.commit()

    assert shop.versions() == {"a": 2, "b": 1, "c": 1}


def list_twice(work, line):
    work.get(Order, "b").lines.extend([line, line])


def repeat_in_place(work, _):
    lines = work.get(Order, "b").lines
    lines *= 2


def give_to_two(work, line):
    work.get(Order, "b").lines.append(line)
    work.add(Order(id="c", lines=[line]))


def repeat_order(work, _):
    work.add(Order(id="c", lines=list(work.get(Order, "a").lines)))


def share_address(work, _):
    first = work.get(Order, "a")
    first.address = Address(id="home")
    work.session.flush()
    work.get(Order, "b").address = first.address


def replace_with_copy(work, line):
    work.get(Order, "a").lines[0] = copy.copy(line)
    work.session.flush()
    work.session.expire_all()


def add_copy_of_root(work, _):
    work.add(copy.copy(work.get(Order, "a")))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (list_twice, r"Order\('b'\).lines lists the same Line 2 times.*create a new Line"),
        (repeat_in_place, "lists the same Line 2 times"),
        (give_to_two, "the same Line in two parents"),
        (repeat_order, "two parents.*remove it from the old list.*create a new Line"),
        (share_address, "the same Address in two parents.*clear the old field"),
        (replace_with_copy, r"a copy.copy\(\) of Line cannot be stored: change the original"),
        (add_copy_of_root, r"a copy.copy\(\) of Order cannot be stored"),
    ],
)
def test_a_commit_rejects_what_it_cannot_store(shop, change, message):
    def command(_: None, work: IUnitOfWork) -> None:
        change(work, work.get(Order, "a").lines[0])

    with pytest.raises(UnitOfWorkError, match=message):
        shop.app.execute(command, None)

    assert shop.owners() == UNCHANGED


def test_a_joined_command_is_rejected_only_for_its_own_lists(shop, caplog):
    def repeat_option(line: str, session: Session) -> None:
        options = session.get(Line, line).options
        options.append(options[0])

    def annotate(_: None, work: IUnitOfWork) -> None:
        work.get(Order, "b").annotate("inner")

    def move(_: None, work: IUnitOfWork) -> None:
        source = work.get(Order, "a")
        work.get(Order, "b").lines.append(source.lines[1])
        with pytest.raises(UnitOfWorkError, match="the same Option"):
            shop.app.execute(repeat_option, "cup")
        shop.app.execute(annotate, None)
        del source.lines[1]

    shop.app.execute(move, None)

    assert shop.owners() == UNCHANGED | {"pot": "b"}
    assert caplog.messages == []


@pytest.mark.parametrize("flushes", [False, True])
def test_an_assigned_foreign_key_wins_over_a_stale_list(shop, caplog, flushes):
    with shop.app.unit_of_work() as work:
        source = work.get(Order, "a")
        source.lines[1].order_id = "b"
        if flushes:
            work.session.flush()
        work.remove(source)
        work.commit()

    assert shop.owners() == {"pot": "b", "tea": "b"}
    assert caplog.messages == []


def test_a_deleted_child_is_not_kept_by_a_stale_list(shop):
    with shop.app.unit_of_work() as work:
        order = work.get(Order, "a")
        work.session.delete(order.lines[1])
        order.lines.append(Line(id="jug", sku="jug"))
        work.commit()

    assert shop.owners() == {"cup": "a", "jug": "a", "tea": "b"}


def test_a_removal_survives_a_flush_in_the_middle_of_it(shop):
    class LoadsWhenCompared:
        __hash__ = None

        def __eq__(self, other):
            count_lines(work.session)
            return other is line

    with shop.app.unit_of_work() as work:
        lines = work.get(Order, "a").lines
        line = lines[1]
        # These are the two steps of lines.remove(line).
        sa.orm.collections.collection_adapter(lines).fire_remove_event(line)
        list.remove(lines, LoadsWhenCompared())
        work.commit()

    assert shop.owners() == {"cup": "a", "tea": "b"}
    assert shop.versions() == {"a": 2, "b": 1}


def test_a_child_replaces_one_with_the_same_unique_key_and_takes_its_children(any_shop):
    with any_shop.app.unit_of_work() as work:
        lines = work.get(Order, "a").lines
        lines[0] = Line(id="mug", sku="cup", options=list(lines[0].options))
        work.commit()

    assert any_shop.owners() == {"mug": "a", "pot": "a", "tea": "b"}
    assert any_shop.select(Option.name, Option.line_id) == [("wrap", "mug")]


def test_a_replacement_with_the_same_id_keeps_no_column_of_the_old_child(any_shop):
    with any_shop.app.unit_of_work() as work:
        work.get(Order, "a").lines[0] = Line(id="cup", sku="mug")
        work.commit()

    stored = any_shop.select(Line.id, Line.sku, Line.remark, Line.colour, Line.discount)
    assert stored[0] == ("cup", "mug", None, "white", 0)


def test_a_replacement_can_be_removed_with_the_children_that_it_took_over(shop):
    with shop.app.unit_of_work() as work:
        lines = work.get(Order, "a").lines
        lines[0] = Line(id="mug", sku="mug", options=list(lines[0].options))
        del lines[0]
        work.commit()

    assert (shop.owners(), shop.select(Option.name)) == ({"pot": "a", "tea": "b"}, [])


def test_the_children_of_a_removed_child_stay_with_their_first_parent(shop):
    with shop.app.unit_of_work() as work:
        cup, pot = work.get(Order, "a").lines
        pot.options.extend(cup.options)
        work.get(Order, "a").lines.remove(pot)
        work.commit()

    assert shop.select(Option.name, Option.line_id) == [("wrap", "cup")]


def test_a_single_child_that_is_not_loaded_can_be_replaced(shop):
    for name in ("home", "office"):
        with shop.app.unit_of_work() as work:
            work.get(Order, "a").address = Address(id=name)
            work.commit()

    assert shop.select(Address.id, Address.order_id) == [("office", "a")]


@pytest.mark.parametrize("queries", [False, True])
@pytest.mark.parametrize("appends_first", [False, True])
def test_a_node_moves_to_the_top_of_a_tree_with_its_subtree(shop, queries, appends_first):
    with shop.app.unit_of_work() as work:
        middle = Folder(id="middle", folders=[Folder(id="leaf")])
        work.get(Order, "a").folders.append(Folder(id="top", folders=[middle]))
        work.commit()

    with shop.app.unit_of_work() as work:
        top_level = work.get(Order, "a").folders
        siblings = top_level[0].folders
        middle = siblings[0]
        steps = [lambda: siblings.remove(middle), lambda: top_level.append(middle)]
        for step in reversed(steps) if appends_first else steps:
            step()
            if queries:
                count_lines(work.session)
        work.commit()

    assert shop.select(Folder.id, Folder.order_id, Folder.parent_id) == [
        ("leaf", None, "middle"),
        ("middle", "a", None),
        ("top", "a", None),
    ]


def test_a_listener_sees_no_orphan_among_the_deleted_objects(shop):
    seen = []

    with shop.app.unit_of_work() as work:
        sa.event.listen(
            work.session, "before_flush", lambda session, *_: seen.extend(session.deleted)
        )
        work.get(Order, "a").lines.pop()
        work.commit()

    assert (seen, shop.owners()) == ([], {"cup": "a", "tea": "b"})


def test_a_plain_session_rejects_a_repeated_child_too(shop):
    with shop.app.session() as session:
        order = session.get(Order, "b")
        order.lines.append(order.lines[0])
        with pytest.raises(UnitOfWorkError, match="lists the same Line 2 times"):
            session.commit()

    assert shop.owners() == UNCHANGED


def move_line(work, key):
    line = work.get(Order, key).lines.pop()
    work.get(Order, f"{key}+").lines.append(line)


def delete_line(work, key):
    work.get(Order, key).lines.pop()


@pytest.mark.parametrize("change", [move_line, delete_line])
def test_changing_a_child_of_each_aggregate_in_a_batch_is_linear(shop, change):
    def calls_for(count):
        keys = [f"{count}-{number}" for number in range(count)]
        with shop.app.session() as session, session.begin():
            session.add_all(Order(id=key, lines=[Line(id=key, sku="cup")]) for key in keys)
            session.add_all(Order(id=f"{key}+") for key in keys)
        with cProfile.Profile() as profile, shop.app.unit_of_work() as work:
            for key in keys:
                change(work, key)
            work.commit()
        return pstats.Stats(profile).total_calls

    calls_for(2)  # compiles the statements

    assert calls_for(40) < 4.4 * calls_for(10)


def test_adding_children_between_queries_is_linear(shop):
    def calls_for(count):
        with cProfile.Profile() as profile, shop.app.unit_of_work() as work:
            lines = work.get(Order, "b").lines
            for number in range(count):
                lines.append(Line(id=str(number), sku=str(number)))
                count_lines(work.session)
            work.rollback()
        return pstats.Stats(profile).total_calls

    calls_for(2)  # compiles the statements

    assert calls_for(200) < 11 * calls_for(20)
