"""Environment, mapping, TOML and layered sources."""

import datetime as dt
from pathlib import Path
from typing import Any

import pytest

from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
    TomlConfigurationSource,
    bind,
)
from pragmatic_ddd.errors import ConfigurationError
from tests.unit.application.configuration.sample_configs import AConfig, Color, Everything


def test_the_environment_spells_a_key_in_capitals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_OUTBOX_POLL_INTERVAL", "2s")

    assert EnvironmentConfigurationSource("SHOP_").get("outbox.poll-interval") == "2s"
    assert EnvironmentConfigurationSource().get("outbox.poll-interval") is None


def test_the_first_layer_that_has_a_setting_wins() -> None:
    layers = LayeredConfigurationSource(
        [
            MappingConfigurationSource({"outbox.topic": "first"}),
            MappingConfigurationSource({"outbox.topic": "second", "outbox.tag": "second"}),
        ]
    )

    assert bind(AConfig, layers, prefix="outbox") == AConfig(topic="first", tag="second")
    assert list(layers.keys()) == ["outbox.topic", "outbox.tag"]
    assert layers.origin("outbox.xyz") == ""


def test_a_layer_must_be_a_source() -> None:
    wrong: Any = [MappingConfigurationSource({}), {"outbox.tag": "a"}.keys()]

    with pytest.raises(TypeError, match=r"^sources\[1\] = .*: expected an IConfigurationSource"):
        LayeredConfigurationSource(wrong)
    wrong = MappingConfigurationSource({})
    with pytest.raises(TypeError, match=r"^sources = "):
        LayeredConfigurationSource(wrong)


def test_tables_of_a_file_become_dotted_keys_and_keep_their_types(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text(
        """
        [all]
        compact = true
        colors = ["red", 2]
        since = 2026-01-31T12:00:00Z
        [event.topic]
        "shop.order.paid" = "payments"
        """
    )

    source = TomlConfigurationSource(file)

    assert sorted(source.keys()) == [
        "all.colors",
        "all.compact",
        "all.since",
        "event.topic.shop.order.paid",
    ]
    assert source.get("event.topic.shop.order.paid") == "payments"
    assert source.get("all") is None
    assert bind(Everything, source, prefix="all") == Everything(
        compact=True,
        colors=(Color.RED, Color.DARK_BLUE),
        since=dt.datetime(2026, 1, 31, 12, tzinfo=dt.UTC),
    )


@pytest.mark.parametrize(
    ("content", "problem"), [(b"[outbox", "not valid TOML: "), (b"a = '\xff'", "not valid UTF-8")]
)
def test_an_invalid_toml_file_is_named(content: bytes, problem: str, tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_bytes(content)

    with pytest.raises(ConfigurationError) as caught:
        TomlConfigurationSource(file)

    assert str(caught.value).startswith(f"{file} is {problem}")


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"shop\.toml: No such file or directory$"):
        TomlConfigurationSource(tmp_path / "shop.toml")


def test_a_duplicate_key_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match=r"^a\.b in x is set twice$"):
        MappingConfigurationSource({"a.b": 1, "a": {"b": 2}}, name="x")


def test_a_mapping_source_requires_a_mapping() -> None:
    wrong: Any = [("a", 1)]

    with pytest.raises(TypeError, match=r"^settings = "):
        MappingConfigurationSource(wrong)


def test_the_repr_of_a_source_hides_its_settings(tmp_path: Path) -> None:
    file = tmp_path / "shop.toml"
    file.write_text("secret = 'swordfish'")
    mapping = MappingConfigurationSource({"secret": "swordfish"})
    layers = LayeredConfigurationSource([mapping, TomlConfigurationSource(file)])

    assert "swordfish" not in repr(layers)
