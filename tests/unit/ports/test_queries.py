import enum
from collections.abc import Callable
from decimal import Decimal

import pytest

from pragmatic_ddd.ports import PageRequest, PageResult, ScrollPosition, ScrollResult


def test_pages_are_numbered_from_one() -> None:
    assert [PageRequest(number=number, size=20).offset for number in (1, 2, 3)] == [0, 20, 40]


@pytest.mark.parametrize("name", ["number", "size"])
def test_an_invalid_page_request_is_rejected(name: str) -> None:
    make: Callable[..., object] = PageRequest
    with pytest.raises(ValueError, match=f"^{name} must be at least 1, got 0$"):
        make(**{name: 0})
    for wrong in ("1", 1.0, True):
        with pytest.raises(TypeError, match=f"^{name} must be an integer, got {wrong!r}$"):
            make(**{name: wrong})


@pytest.mark.parametrize(("total", "pages"), [(0, 0), (1, 1), (3, 1), (4, 2), (None, None)])
def test_a_last_page_need_not_be_full(total: int | None, pages: int | None) -> None:
    page = PageResult[int](rows=(), number=1, size=3, has_next=False, total=total)

    assert page.page_count == pages


def test_mapping_a_page_changes_only_its_rows() -> None:
    page = PageResult(rows=(1, 2), number=3, size=2, has_next=True, total=9)

    assert page.map(str) == PageResult(rows=("1", "2"), number=3, size=2, has_next=True, total=9)


def test_an_out_of_range_page_is_rejected() -> None:
    assert PageRequest(number=1, size=2**63 - 2).size == 2**63 - 2
    for number, size in ((1, 2**63 - 1), (10**18, 20)):
        with pytest.raises(ValueError, match=rf"^page number {number} with size {size} is out of"):
            PageRequest(number=number, size=size)


class _Size(enum.StrEnum):
    SMALL = "small"


def test_mapping_a_scroll_result_changes_only_its_rows() -> None:
    position = ScrollPosition(order="by id", values=(2,))
    part = ScrollResult(rows=(1, 2), position=position, has_next=True)

    assert part.map(str) == ScrollResult(rows=("1", "2"), position=position, has_next=True)


@pytest.mark.parametrize("value", [1.5, _Size.SMALL, [1], object()])
def test_an_inexact_type_is_rejected_as_a_sort_key(value: object) -> None:
    make: Callable[..., object] = ScrollPosition
    with pytest.raises(TypeError, match=r"^values must be of types that compare exactly"):
        make(order="by it", values=[value])


@pytest.mark.parametrize("value", ["NaN", "Infinity", "-Infinity", "sNaN"])
def test_a_non_finite_decimal_is_rejected_as_a_sort_key(value: str) -> None:
    with pytest.raises(ValueError, match=r"^values must be finite, got Decimal"):
        ScrollPosition(order="by it", values=(1, Decimal(value)))
