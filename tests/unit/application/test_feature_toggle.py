from typing import Any

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.feature_toggle import (
    ConfigurableFeatureToggle,
    FeatureConfig,
    bucket,
)
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IFeatureToggle, ToggleState

_FEATURES = ["new-pricing", "beta-api"]
_SUBJECTS = [f"user-{number}" for number in range(10_000)]


@attrs.frozen
class Unlisted:
    """A source that cannot list its keys, like the environment."""

    settings: MappingConfigurationSource

    def get(self, key: str) -> object:
        return self.settings.get(key)


def toggle(**settings: object) -> IFeatureToggle:
    source = MappingConfigurationSource({"feature": {"new-pricing": settings}})
    return ConfigurableFeatureToggle.bind(source, _FEATURES)


def rollout(percentage: float, *allow: str) -> ConfigurableFeatureToggle:
    config = FeatureConfig(state=ToggleState.ROLLOUT, percentage=percentage, allow=frozenset(allow))
    return ConfigurableFeatureToggle(dict.fromkeys(_FEATURES, config))


def test_a_feature_without_settings_is_off() -> None:
    assert toggle().state_of("new-pricing") is ToggleState.OFF
    assert not toggle().is_enabled("new-pricing")
    assert not toggle().is_enabled("new-pricing", subject_id="user-1")


def test_a_feature_that_is_on_is_on_for_everybody() -> None:
    assert toggle(state="ON").is_enabled("new-pricing")
    assert toggle(state="on").is_enabled("new-pricing", subject_id="user-1")


def test_off_overrides_the_rollout_settings() -> None:
    off = toggle(state="off", percentage=100, allow=["user-1"])

    assert not off.is_enabled("new-pricing", subject_id="user-1")


@pytest.mark.parametrize("setting", ["percentage", "allow"])
@pytest.mark.parametrize("is_listed", [True, False])
def test_a_rollout_without_a_state_is_rejected_rather_than_off(
    setting: str, is_listed: bool
) -> None:
    settings = MappingConfigurationSource({f"feature.new-pricing.{setting}": "50"})

    with pytest.raises(ConfigurationError) as caught:
        ConfigurableFeatureToggle.bind(settings if is_listed else Unlisted(settings), _FEATURES)

    assert caught.value.problems == ("feature.new-pricing.state must be set",)


def test_a_misspelt_state_key_is_rejected() -> None:
    with pytest.raises(ConfigurationError) as caught:
        toggle(stat="on")

    assert caught.value.problems == (
        "feature.new-pricing.stat: unknown setting; did you mean feature.new-pricing.state?",
        "feature.new-pricing.state must be set",
    )


def test_a_rollout_includes_the_allowed_subjects() -> None:
    beta = toggle(state="rollout", allow="shop-42, shop-99")

    assert beta.state_of("new-pricing") is ToggleState.ROLLOUT
    assert beta.is_enabled("new-pricing", subject_id="shop-99")
    assert not beta.is_enabled("new-pricing", subject_id="shop-9")


def test_a_rollout_is_off_without_a_subject() -> None:
    assert not rollout(100).is_enabled("new-pricing")


@pytest.mark.parametrize("percentage", [0, 0.01, 1, 12.5, 50, 99.99, 100])
def test_a_rollout_includes_about_its_percentage(percentage: float) -> None:
    share = rollout(percentage)

    included = sum(share.is_enabled("new-pricing", subject_id=subject) for subject in _SUBJECTS)

    assert included / 100 == pytest.approx(percentage, abs=1.5)
    if percentage in {0, 100}:
        assert included == percentage * 100


@given(
    st.floats(0, 100).map(lambda number: round(number, 2)),
    st.floats(0, 100).map(lambda number: round(number, 2)),
    st.text(),
)
def test_a_subject_stays_included_as_the_percentage_grows(
    first: float, second: float, subject_id: str
) -> None:
    less, more = sorted([first, second])

    if rollout(less).is_enabled("beta-api", subject_id=subject_id):
        assert rollout(more).is_enabled("beta-api", subject_id=subject_id)


def test_two_features_select_their_subjects_independently() -> None:
    tenth = rollout(10)

    both = sum(
        all(tenth.is_enabled(feature, subject_id=subject) for feature in _FEATURES)
        for subject in _SUBJECTS
    )

    assert both == pytest.approx(100, abs=40)


@pytest.mark.parametrize(
    ("feature", "subject_id", "place"),
    [
        ("new-pricing", "user-1", 7800),
        ("beta-api", "user-1", 5643),
        ("new-pricing", "\ud800ü", 8507),
    ],
)
def test_the_rollout_bucket_is_stable(feature: str, subject_id: str, place: int) -> None:
    assert bucket(feature, subject_id) == place


def test_every_invalid_setting_is_named() -> None:
    source = MappingConfigurationSource(
        {
            "feature.new-pricing.percentage": "12,5",
            "feature.beta-api.state": "perhaps",
            "feature.beta-api": "on",
            "feature.new-pricng.state": "on",
            "feature.xyz": "on",
            "features.xyz": "on",
        },
        name="x",
    )

    with pytest.raises(ConfigurationError) as caught:
        ConfigurableFeatureToggle.bind(source, _FEATURES)

    assert caught.value.problems == (
        "feature.beta-api in x: unknown setting; did you mean feature.beta-api.state?",
        "feature.new-pricng.state in x: unknown feature; did you mean new-pricing?",
        "feature.xyz in x: unknown feature; known features: new-pricing, beta-api",
        "feature.new-pricing.state must be set",
        "feature.new-pricing.percentage = '12,5' in x: expected a number",
        "feature.beta-api.state = 'perhaps' in x: expected one of off, rollout, on",
    )


@pytest.mark.parametrize("percentage", [-0.01, 100.01, 12.345, float("inf"), float("nan")])
def test_an_invalid_percentage_is_rejected(percentage: float) -> None:
    with pytest.raises(ValueError, match=r"percentage must be from 0 to 100, in steps of 0\.01"):
        FeatureConfig(state=ToggleState.ROLLOUT, percentage=percentage)


@pytest.mark.parametrize("percentage", ["5", True, None])
def test_a_percentage_is_a_number(percentage: Any) -> None:  # noqa: ANN401  # a mistake
    with pytest.raises(TypeError, match=r"^percentage = .*: expected a number$"):
        FeatureConfig(state=ToggleState.ROLLOUT, percentage=percentage)


def test_an_unknown_feature_raises_value_error() -> None:
    with pytest.raises(
        ValueError, match="'new-price': unknown feature; known features: new-pricing, be"
    ):
        toggle().is_enabled("new-price")
    with pytest.raises(ValueError, match="'a': unknown feature; known features: none"):
        ConfigurableFeatureToggle({}).state_of("a")


@pytest.mark.parametrize("name", ["New", "a..b", "a.", ".a", "a_b", "-a", "a-", "", "1a", "a b"])
def test_an_invalid_feature_name_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match="lower-case words with hyphens"):
        ConfigurableFeatureToggle.bind(MappingConfigurationSource({}), [name])


def test_names_are_a_list() -> None:
    with pytest.raises(TypeError, match=r"^features = 'beta-api': expected a list"):
        ConfigurableFeatureToggle.bind(MappingConfigurationSource({}), "beta-api")


def test_the_id_of_a_subject_is_text() -> None:
    wrong: Any = 5

    with pytest.raises(TypeError, match=r"^subject_id = 5: expected a str$"):
        toggle(state="on").is_enabled("new-pricing", subject_id=wrong)


@pytest.mark.parametrize("enabled", ["order", "order.discount", "order.discount.v2"])
def test_dotted_names_are_independent_features(enabled, monkeypatch, caplog):
    names = ["order", "order.discount", "order.discount.v2"]
    monkeypatch.setenv(f"FEATURE_{enabled.replace('.', '_').upper()}_STATE", "on")
    mapping = MappingConfigurationSource({f"feature.{enabled}.state": "on"})

    for source in (mapping, EnvironmentConfigurationSource()):
        features = ConfigurableFeatureToggle.bind(source, names)
        assert list(filter(features.is_enabled, names)) == [enabled]
    assert caplog.messages == []


@pytest.mark.parametrize("parents", [[], ["order"]])
@pytest.mark.parametrize(
    ("key", "problem"),
    [
        ("feature.order.discont.state", "unknown feature; did you mean order.discount?"),
        ("feature.order.discount", "unknown setting; did you mean feature.order.discount.state?"),
    ],
)
def test_a_misspelt_key_of_a_dotted_name_is_rejected(parents, key, problem):
    source = MappingConfigurationSource({key: "on"})

    with pytest.raises(ConfigurationError) as caught:
        ConfigurableFeatureToggle.bind(source, [*parents, "order.discount"])

    assert caught.value.problems == (f"{key}: {problem}",)


@pytest.mark.parametrize("names", [["a.b", "a-b"], ["a", "a.state"], ["a.allow.all", "a"]])
def test_names_whose_settings_would_collide_are_rejected(names):
    with pytest.raises(ValueError, match="rename one of them"):
        ConfigurableFeatureToggle.bind(MappingConfigurationSource({}), names)
