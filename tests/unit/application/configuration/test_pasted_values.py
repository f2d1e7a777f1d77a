"""Values as shells, Compose files and secret stores provide them."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.application.configuration import (
    MappingConfigurationSource,
    TomlConfigurationSource,
    bind,
)
from pragmatic_ddd.errors import ConfigurationError
from tests.support.passwords import assert_hidden, passwords


@attrs.frozen(kw_only=True)
class Shop:
    is_open: bool = False
    size: int = 5
    limit: dt.timedelta | None = None
    note: str | None = None
    tags: tuple[str, ...] | None = None
    ports: tuple[int, ...] = ()
    level: str = attrs.field(default="low", validator=attrs.validators.in_(["low", "high"]))


def bound(**settings):
    return bind(Shop, MappingConfigurationSource({"shop": settings}), prefix="shop")


@pytest.mark.parametrize(
    ("value", "expected"), [("1", True), ("0\n", False), (1, True), (0, False)]
)
def test_one_and_zero_are_booleans(value, expected):
    assert bound(**{"is-open": value}).is_open is expected


@pytest.mark.parametrize("value", ["2", 2, 1.0])
def test_other_numbers_are_not_booleans(value):
    with pytest.raises(ConfigurationError, match="expected true or false"):
        bound(**{"is-open": value})


def test_an_empty_value_leaves_an_optional_setting_unset():
    assert bound(limit="").limit is None


@pytest.mark.parametrize("name", ["size", "level"])
def test_an_empty_value_for_another_setting_is_named_as_empty(name):
    with pytest.raises(ConfigurationError, match=f"shop.{name} = .*the value is empty; remove it"):
        bound(**{name: ""})


def test_valid_values_of_an_application_are_unchanged():
    assert bound(note="", tags="") == Shop(note="", tags=())
    assert bound(note="key\n").note == "key\n"


@pytest.mark.parametrize("name", ["size", "ports", "level"])
def test_a_url_in_the_wrong_setting_is_hidden(name):
    for password in passwords(50):
        for value in (f"amqp://shop:{password}@mq", [f"mq?password={password}"]):
            with pytest.raises(ConfigurationError) as caught:
                bound(**{name: value})
            assert_hidden(password, caught.value)


def test_an_undecodable_file_is_not_in_the_exception_chain(tmp_path):
    (password,) = passwords(1)
    file = tmp_path / "shop.toml"
    file.write_bytes(f"password = '{password}'\n".encode() + b"# caf\xe9\n")

    with pytest.raises(ConfigurationError, match="UTF-8") as caught:
        TomlConfigurationSource(file)

    assert_hidden(password, caught.value)
