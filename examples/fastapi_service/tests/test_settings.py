"""The environment variables."""

import pytest

from shop.settings import load_settings


def test_a_deployment_must_say_whether_it_has_a_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_DATABASE_URL", "postgresql+psycopg://database/shop")
    monkeypatch.delenv("SHOP_BROKER_URL", raising=False)

    with pytest.raises(ValueError, match="SHOP_BROKER_URL"):
        load_settings()
