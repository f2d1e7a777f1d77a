import attrs
import pytest

from pragmatic_ddd.domain.names import MAX_NAME_LENGTH, checked_name, is_name


@pytest.mark.parametrize("name", ["a", "shop.order.paid", "Shop-Order_2.x", "a" * MAX_NAME_LENGTH])
def test_a_plain_name_is_kept(name: str) -> None:
    assert checked_name(name, "Order") == name


@pytest.mark.parametrize(
    "name",
    ["", " ", "1order", ".order", "shop order", "shöp", "a\n", "a\0", "a" * (MAX_NAME_LENGTH + 1)],
)
def test_a_name_that_a_database_or_broker_might_alter_is_rejected(name: str) -> None:
    with pytest.raises(TypeError, match="Order"):
        checked_name(name, "Order")


@pytest.mark.parametrize("name", [None, 5, b"shop.order"])
def test_a_name_is_text(name: object) -> None:
    with pytest.raises(TypeError, match="name"):
        checked_name(name, "Order")


def test_the_error_for_an_invalid_name_includes_the_class_and_field() -> None:
    @attrs.frozen
    class Topic:
        code: str = attrs.field(validator=is_name)

    assert Topic("shop.orders").code == "shop.orders"
    with pytest.raises(TypeError, match=r"^invalid name 'shop orders' for Topic\.code: expected"):
        Topic("shop orders")
