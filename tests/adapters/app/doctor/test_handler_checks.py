"""``doctor`` finds the handlers with which a worker could not start, whatever its own roles."""

import punq
import pytest

from pragmatic_ddd_app import Application, DomainEvent, Router
from tests.support.durable.service import Base


class Greeted(DomainEvent, name="doctor.greeted"):
    pass


class Mailer:
    pass


def greet(_: Greeted, mailer: Mailer):
    del mailer


@pytest.mark.parametrize("roles", [[], ["relay", "consume"]])
def test_each_handler_with_a_missing_service_is_named(new_engine, roles):
    router = Router()
    router.subscriber("first")(greet)
    router.subscriber("second")(greet)
    container = punq.Container()
    options = {"routers": [router], "container": container, "roles": roles}
    app = Application.service("shop", new_engine(), metadata=Base.metadata, **options)

    def findings():
        return [finding for finding in app.diagnose() if finding.check == "subscribers"]

    first, second = findings()
    assert "'first'" in first.problem
    assert "'second'" in second.problem
    assert "Mailer" in second.problem
    assert first.severity == "warning"

    container.register(Mailer)
    assert findings() == []
