"""Binding settings to config classes, and the errors for invalid settings."""

import datetime as dt
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import pytest
from attrs import validators

from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
    TomlConfigurationSource,
    bind,
)
from pragmatic_ddd.application.outbox import OutboxRelayConfig
from pragmatic_ddd.errors import ConfigurationError
from tests.unit.application.configuration.sample_configs import AConfig, Color


def bound(**settings: str) -> AConfig:
    keys = {f"outbox.{name.replace('_', '-')}": text for name, text in settings.items()}
    return bind(AConfig, MappingConfigurationSource(keys), prefix="outbox")


def test_a_config_without_settings_has_its_defaults() -> None:
    assert bound() == AConfig()


def test_every_type_of_a_setting_is_read() -> None:
    config = bound(
        poll_interval="250ms", batch_size="50", share="0.25", compact="Yes", topic="a", tag="b"
    )

    assert config == AConfig(
        poll_interval=dt.timedelta(milliseconds=250),
        batch_size=50,
        share=0.25,
        compact=True,
        topic="a",
        tag="b",
    )


@pytest.mark.parametrize(
    ("name", "text", "sentence"),
    [
        ("batch_size", "many", "outbox.batch-size = 'many': expected an integer"),
        ("batch_size", "1.5", "outbox.batch-size = '1.5': expected an integer"),
        ("share", "half", "outbox.share = 'half': expected a number"),
        ("compact", "maybe", "outbox.compact = 'maybe': expected true or false"),
        ("batch_size", "0", "outbox.batch-size = '0': 'batch_size' must be >= 1: 0"),
        (
            "poll_interval",
            "5",
            (
                "outbox.poll-interval = '5': "
                "expected a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M"
            ),
        ),
        (
            "poll_interval",
            "9999999999999d",
            (
                "outbox.poll-interval = '9999999999999d': "
                "expected a duration of less than a billion days"
            ),
        ),
    ],
)
def test_an_invalid_setting_is_named_with_key_value_and_rule(
    name: str, text: str, sentence: str
) -> None:
    with pytest.raises(ConfigurationError) as caught:
        bound(**{name: text})

    assert caught.value.problems == (sentence,)


def test_every_invalid_setting_is_named_at_once() -> None:
    with pytest.raises(ConfigurationError) as caught:
        bound(poll_interval="0s", batch_size="many", compact="maybe")

    assert len(caught.value.problems) == 3
    assert "outbox.poll-interval = '0s'" in str(caught.value)
    assert "outbox.batch-size = 'many'" in str(caught.value)
    assert "outbox.compact = 'maybe'" in str(caught.value)


def test_a_cross_field_validation_error_is_a_configuration_error() -> None:
    @attrs.frozen(kw_only=True)
    class Range:
        least: int = 1
        most: int = 10

        def __attrs_post_init__(self) -> None:
            if self.most < self.least:
                raise ValueError("most is less than least")

    source = MappingConfigurationSource({"range.least": "20"})

    with pytest.raises(ConfigurationError, match="range: most is less than least"):
        bind(Range, source, prefix="range")


def test_a_required_setting_that_is_missing_is_named() -> None:
    @attrs.frozen(kw_only=True)
    class Broker:
        address: str

    with pytest.raises(ConfigurationError, match=r"^broker\.address must be set$"):
        bind(Broker, MappingConfigurationSource({}), prefix="broker")


def test_an_unsupported_field_type_raises_type_error() -> None:
    @attrs.frozen(kw_only=True)
    class Odd:
        parts: dict[str, str] = attrs.field(factory=dict)

    with pytest.raises(TypeError, match=r"odd\.parts"):
        bind(Odd, MappingConfigurationSource({"odd.parts": "a"}), prefix="odd")


def test_a_number_from_a_file_is_read_like_its_text() -> None:
    settings: dict[str, Any] = {"outbox.batch-size": 5, "outbox.poll-interval": 5}

    with pytest.raises(
        ConfigurationError, match=r"^outbox\.poll-interval = 5: expected a duration"
    ):
        bind(OutboxRelayConfig, MappingConfigurationSource(settings), prefix="outbox")
    del settings["outbox.poll-interval"]
    config = bind(OutboxRelayConfig, MappingConfigurationSource(settings), prefix="outbox")
    assert config.batch_size == 5


def test_a_number_is_rejected_as_a_duration() -> None:
    seconds: Any = 1

    with pytest.raises(TypeError, match="poll_interval"):
        OutboxRelayConfig(poll_interval=seconds)


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("poll_interval", "outbox.poll-interval"),
        ("Batch-Size", "outbox.batch-size"),
        ("batchsize", "outbox.batch-size"),
    ],
)
def test_a_mistyped_key_is_reported_with_a_suggestion(name: str, meant: str) -> None:
    source = MappingConfigurationSource({f"outbox.{name}": "1s"})

    with pytest.raises(ConfigurationError) as error:
        bind(AConfig, source, prefix="outbox")

    assert str(error.value).endswith(f"outbox.{name}: unknown setting; did you mean {meant}?")


def test_an_unknown_key_without_a_close_match_lists_the_valid_keys() -> None:
    source = MappingConfigurationSource({"outbox.xyz": "1", "outbox.batch-size": "0"})

    with pytest.raises(ConfigurationError) as error:
        bind(AConfig, source, prefix="outbox")

    assert (
        "outbox.xyz: unknown setting; valid keys: outbox.poll-interval, outbox.batch-size"
        in str(error.value)
    )
    assert "outbox.batch-size = '0'" in str(error.value), "reported with the other problems"


def test_keys_of_other_configs_are_ignored() -> None:
    keys = [
        "shop.outbox.xyz",
        "outboxes.xyz",
        "outbox.eager.workers",
        "outbox",
        "xyz",
        "outbox.tag",
    ]

    assert bind(
        AConfig, MappingConfigurationSource(dict.fromkeys(keys, "1")), prefix="outbox"
    ) == AConfig(tag="1")


def test_a_source_that_cannot_list_its_keys_is_asked_for_each() -> None:
    class Source:
        def get(self, key: str) -> str | None:
            return "7" if key == "outbox.batch-size" else None

    assert bind(AConfig, Source(), prefix="outbox") == AConfig(batch_size=7)


@attrs.frozen(kw_only=True)
class Mail:
    host: str
    port: int = attrs.field(default=25, validator=validators.ge(1))
    retries: tuple[int, ...] = ()

    def __attrs_post_init__(self) -> None:
        if self.host == "localhost" and self.port == 25:
            raise ValueError("localhost has no port 25")


@attrs.frozen(kw_only=True)
class Shop:
    mail: Mail
    backup: Mail | None = None
    fallback: Mail = Mail(host="fallback", port=26)
    other: Mail = attrs.field(factory=lambda: Mail(host="other"))
    name: str = attrs.field(
        default=attrs.Factory(lambda self: self.mail.host, takes_self=True), alias="title"
    )
    _count: int = attrs.field(default=0)
    made: int = attrs.field(init=False, default=7)


_SETTINGS_OF_SHOP = ["mail", "backup", "fallback", "other", "title", "count"]


def shop(**settings: object) -> Shop:
    return bind(Shop, MappingConfigurationSource({"shop": settings}), prefix="shop")


def test_a_nested_config_is_read_from_nested_keys() -> None:
    config = shop(mail={"host": "smtp", "port": "587", "retries": [1, 2]}, title="A", count=3)

    assert config == Shop(mail=Mail(host="smtp", port=587, retries=(1, 2)), title="A", count=3)


def test_two_settings_that_map_to_one_environment_variable_are_rejected() -> None:
    @attrs.frozen
    class Inner:
        host: str = "localhost"

    @attrs.frozen
    class Outer:
        mail: Inner | None = None
        mail_host: str = "localhost"

    with pytest.raises(
        TypeError,
        match=r"shop\.mail\.host and shop\.mail-host would both .* variable SHOP_MAIL_HOST: rename",
    ):
        bind(Outer, MappingConfigurationSource({}), prefix="shop")


def test_an_optional_config_is_created_if_any_of_its_keys_is_set() -> None:
    assert shop(mail={"host": "a"}).backup is None
    assert shop(mail={"host": "a"}, backup={"host": "b"}).backup == Mail(host="b")


def test_an_unset_key_keeps_the_value_of_the_default_config() -> None:
    config = shop(mail={"host": "a"}, fallback={"host": "b"}, other={"port": 1})

    assert config.fallback == Mail(host="b", port=26)
    assert config.other == Mail(host="other", port=1)


def test_a_config_in_an_optional_config_is_found() -> None:
    @attrs.frozen(kw_only=True)
    class Outer:
        shop: Shop | None = None

    outer = attrs.resolve_types(Outer, {"Shop": Shop})
    source = SourceWithoutKeys({"outer.shop.mail.host": "a"})

    assert bind(outer, source, prefix="outer") == Outer(shop=Shop(mail=Mail(host="a")))
    assert bind(outer, SourceWithoutKeys({}), prefix="outer") == Outer()


def test_the_problems_of_inner_and_outer_configs_are_named_together() -> None:
    with pytest.raises(ConfigurationError) as caught:
        shop(
            mail={"port": "0"},
            backup={"hots": "a"},
            fallback={"host": "localhost", "port": 25},
            count="x",
            made="1",
            other="a",
            title={"de": "b"},
        )

    assert caught.value.problems == (
        f"shop.made: unknown setting; valid keys: shop.{', shop.'.join(_SETTINGS_OF_SHOP)}",
        "shop.other: unknown setting; expected a table of nested settings",
        "shop.title.de: unknown setting; shop.title is a value, not a table",
        "shop.mail.host must be set",
        "shop.mail.port = '0': 'port' must be >= 1: 0",
        "shop.backup.hots: unknown setting; did you mean shop.backup.host?",
        "shop.backup.host must be set",
        "shop.fallback: localhost has no port 25",
        "shop.count = 'x': expected an integer",
    )


@attrs.frozen
class SourceWithoutKeys:
    settings: Mapping[str, object]

    def get(self, key: str) -> object:
        return self.settings.get(key)


def test_a_secret_is_not_shown() -> None:
    @attrs.frozen(kw_only=True)
    class Account:
        secret: str = attrs.field(repr=False, validator=validators.max_len(3))

    with pytest.raises(ConfigurationError) as caught:
        bind(Account, MappingConfigurationSource({"a.secret": "swordfish"}), prefix="a")

    assert str(caught.value) == "a.secret is invalid (value hidden)"


def test_a_validation_error_names_the_rule_but_not_the_secret() -> None:
    @attrs.frozen(kw_only=True)
    class Account:
        pin: int = attrs.field(repr=False)
        life: dt.timedelta = attrs.field(repr=False)
        codes: tuple[tuple[int, ...], ...] = attrs.field(repr=False)
        color: Color = attrs.field(repr=False)

    settings = {"pin": "4711x", "life": "5 4711", "codes": [["4711x"]], "color": "4711"}

    with pytest.raises(ConfigurationError) as caught:
        bind(Account, MappingConfigurationSource({"a": settings}, name="x"), prefix="a")

    assert caught.value.problems == (
        "a.pin in x: expected an integer",
        "a.life in x: expected a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M",
        "a.codes in x: expected an integer",
        "a.color in x: expected one of r, 2",
    )


def test_a_cross_field_validation_error_hides_secrets() -> None:
    @attrs.frozen(kw_only=True)
    class Account:
        user: str
        secret: str = attrs.field(repr=False, default="")

        def __attrs_post_init__(self) -> None:
            if self.user == self.secret or not self.secret:
                raise ValueError(f"{self.secret!r} is too weak")

    def problems(**settings: str) -> tuple[str, ...]:
        with pytest.raises(ConfigurationError) as caught:
            bind(Account, MappingConfigurationSource({"a": settings}), prefix="a")
        return caught.value.problems

    assert problems(user="me", secret="me") == (
        "a is invalid (reason hidden because it contains a secret)",
    )
    assert problems(user="me") == ("a: '' is too weak",)


def test_a_validator_may_compare_with_other_fields() -> None:
    @attrs.frozen(kw_only=True)
    class Range:
        low: int
        high: int = attrs.field(default=5)

        @high.validator
        def _check_high(self, _: object, value: int) -> None:
            if value < self.low:
                raise ValueError(f"high = {value}: at least {self.low}, which is low")

    config = bind(Range, MappingConfigurationSource({"r": {"low": 6, "high": 7}}), prefix="r")
    assert config == Range(low=6, high=7)
    with pytest.raises(ConfigurationError) as caught:
        bind(Range, MappingConfigurationSource({"r": {"low": 8, "high": "7"}}), prefix="r")
    assert caught.value.problems == ("r: high = 7: at least 8, which is low",)


def test_a_problem_names_the_source_of_the_setting(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "shop.toml"
    file.write_text('[outbox]\nbatch-size = "many"\nbatchsize = 1\n')
    monkeypatch.setenv("SHOP_OUTBOX_SHARE", "half")
    source = LayeredConfigurationSource(
        [
            EnvironmentConfigurationSource("SHOP_"),
            SourceWithoutKeys({"outbox.poll-interval": "5"}),
            TomlConfigurationSource(file),
            MappingConfigurationSource({"outbox.compact": "maybe"}, name="defaults"),
        ]
    )

    with pytest.raises(ConfigurationError) as caught:
        bind(AConfig, source, prefix="outbox")

    assert caught.value.problems == (
        f"outbox.batchsize in {file}: unknown setting; did you mean outbox.batch-size?",
        "outbox.poll-interval = '5': expected a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M",
        f"outbox.batch-size = 'many' in {file}: expected an integer",
        "outbox.share = 'half' from SHOP_OUTBOX_SHARE: expected a number",
        "outbox.compact = 'maybe' in defaults: expected true or false",
    )
