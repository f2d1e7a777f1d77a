from collections.abc import Callable
from typing import Any

import attrs
import pytest

from pragmatic_ddd.application.gateways import (
    ExternalCall,
    IdempotentWriteGateway,
    QueryGateway,
    WriteGateway,
)
from pragmatic_ddd.errors import (
    AclCommunicationError,
    AclConversionError,
    AclError,
    AclOutcomeUnknownError,
    AclRefusedError,
    DomainError,
)


@attrs.frozen
class Charge:
    order_id: str
    cents: int


class PaymentRequiredError(Exception):
    """Raised by the client when the external system rejects a request."""


@attrs.define
class Billing:
    """An external system that can fail to respond after it has charged."""

    failure: Exception | None = None
    charged: dict[str, dict[str, str]] = attrs.field(factory=dict)
    calls: int = 0

    def post(self, sent: dict[str, str]) -> dict[str, str]:
        self.calls += 1
        if isinstance(self.failure, (ConnectionRefusedError, PaymentRequiredError)):
            raise self.failure
        self.charged[sent["key"]] = {"receipt": f"R{self.calls}"}
        if self.failure is not None:
            raise self.failure
        return self.charged[sent["key"]]

    def find(self, charge: Charge) -> dict[str, str] | None:
        return self.charged.get(charge.order_id)


Call = ExternalCall[Charge, dict[str, str], dict[str, str], str]


def external(billing: Billing, **changes: Any) -> Call:  # noqa: ANN401
    call: Call = ExternalCall(
        system="billing",
        operation="charge",
        convert=lambda charge: {"key": charge.order_id, "cents": str(charge.cents)},
        call=billing.post,
        convert_back=lambda received: received["receipt"],
        refused=(PaymentRequiredError,),
    )
    return attrs.evolve(call, **changes)


_CHARGE = Charge("order-1", 1250)
_KINDS: dict[str, Callable[[Call], Callable[[Charge], str]]] = {
    "query": lambda call: QueryGateway(call).query,
    "write": lambda call: WriteGateway(call).write,
    "idempotent write": lambda call: IdempotentWriteGateway(call).write,
}


@pytest.fixture(params=_KINDS.values(), ids=list(_KINDS))
def gateway(request: pytest.FixtureRequest) -> Callable[[Call], Callable[[Charge], str]]:
    kind: Callable[[Call], Callable[[Charge], str]] = request.param
    return kind


def test_request_and_response_are_converted(
    gateway: Callable[[Call], Callable[[Charge], str]],
) -> None:
    billing = Billing()

    assert gateway(external(billing))(_CHARGE) == "R1"
    assert list(billing.charged) == ["order-1"]


@pytest.mark.parametrize("error", [TimeoutError("read"), ConnectionRefusedError("redirected")])
def test_an_interrupted_response_is_a_communication_error(error: OSError) -> None:
    call = external(Billing(), convert_back=raising(error))

    with pytest.raises(AclCommunicationError):
        QueryGateway(call).query(_CHARGE)
    with pytest.raises(AclOutcomeUnknownError) as caught:
        WriteGateway(call).write(_CHARGE)
    assert caught.value.__cause__ is error
    for find in (None, lambda _: {"receipt": "R1"}):
        with pytest.raises(AclCommunicationError):
            IdempotentWriteGateway(call, find=find).write(_CHARGE)


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (DomainError("no currency"), "DomainError: no currency"),
        (KeyError("amount"), "KeyError: 'amount'"),
        (ValueError("no number"), "ValueError: no number"),
        (ZeroDivisionError("by zero"), "ZeroDivisionError: by zero"),
        (AttributeError("no x"), "AttributeError: no x"),
        (TypeError("no text"), "TypeError: no text"),
    ],
)
def test_a_request_that_cannot_be_converted_is_not_sent(
    gateway: Callable[[Call], Callable[[Charge], str]], error: Exception, said: str
) -> None:
    billing = Billing()

    with pytest.raises(AclConversionError) as caught:
        gateway(external(billing, convert=raising(error)))(_CHARGE)

    assert str(caught.value) == f"billing, charge: the request cannot be converted: {said}"
    assert caught.value.__cause__ is error
    assert not caught.value.retryable
    assert billing.calls == 0


def test_a_response_conversion_error_is_raised_after_the_call(
    gateway: Callable[[Call], Callable[[Charge], str]],
) -> None:
    billing = Billing()

    with pytest.raises(AclConversionError, match="the response cannot be converted: KeyError"):
        gateway(external(billing, convert_back=lambda received: received["number"]))(_CHARGE)

    assert billing.calls == 1


def test_a_refusal_is_final(gateway: Callable[[Call], Callable[[Charge], str]]) -> None:
    refusal = PaymentRequiredError("no credit")

    with pytest.raises(AclRefusedError) as caught:
        gateway(external(Billing(refusal)))(_CHARGE)

    assert str(caught.value) == "billing, charge: PaymentRequiredError: no credit"
    assert (caught.value.system, caught.value.operation) == ("billing", "charge")
    assert caught.value.__cause__ is refusal
    assert not caught.value.retryable


def test_an_unsent_request_is_retryable(
    gateway: Callable[[Call], Callable[[Charge], str]],
) -> None:
    with pytest.raises(AclCommunicationError) as caught:
        gateway(external(Billing(ConnectionRefusedError("nobody there"))))(_CHARGE)

    assert caught.value.retryable


@pytest.mark.parametrize(
    ("kind", "expected", "retryable"),
    [
        ("query", AclCommunicationError, True),
        ("write", AclOutcomeUnknownError, False),
        ("idempotent write", AclCommunicationError, True),
    ],
)
def test_the_gateway_type_decides_whether_a_missing_response_is_retryable(
    kind: str, expected: type[AclError], retryable: bool
) -> None:
    with pytest.raises(AclError) as caught:
        _KINDS[kind](external(Billing(TimeoutError("no answer"))))(_CHARGE)

    assert type(caught.value) is expected
    assert caught.value.retryable is retryable


@pytest.mark.parametrize(
    ("lists", "expected"),
    [
        (["refused", "not_sent", "no_answer"], AclRefusedError),
        (["not_sent", "no_answer"], AclCommunicationError),
        (["no_answer"], AclOutcomeUnknownError),
    ],
)
def test_an_exception_in_several_categories_takes_the_first(
    lists: list[str], expected: type[AclError]
) -> None:
    nowhere: dict[str, object] = {"refused": (), "not_sent": (), "no_answer": ()}
    call = external(Billing(BrokenPipeError()), **nowhere | dict.fromkeys(lists, (OSError,)))

    with pytest.raises(AclError) as caught:
        WriteGateway(call).write(_CHARGE)

    assert type(caught.value) is expected


def test_an_unknown_exception_propagates(
    gateway: Callable[[Call], Callable[[Charge], str]],
) -> None:
    with pytest.raises(ZeroDivisionError):
        gateway(external(Billing(ZeroDivisionError())))(_CHARGE)


def test_a_nested_gateway_error_propagates(
    gateway: Callable[[Call], Callable[[Charge], str]],
) -> None:
    inner = AclRefusedError("bank", "debit", "no")

    with pytest.raises(AclRefusedError) as caught:
        gateway(external(Billing(inner)))(_CHARGE)

    assert caught.value is inner


def test_a_repeated_write_returns_the_earlier_result() -> None:
    billing = Billing(TimeoutError("no answer"))
    gateway = IdempotentWriteGateway(external(billing), find=billing.find)

    with pytest.raises(AclCommunicationError):
        gateway.write(_CHARGE)

    assert gateway.write(_CHARGE) == "R1"
    assert billing.calls == 1


def test_a_search_that_fails_is_an_error_and_nothing_is_written() -> None:
    billing = Billing()
    gateway = IdempotentWriteGateway(external(billing), find=raising(TimeoutError("no answer")))

    with pytest.raises(AclCommunicationError, match="TimeoutError: no answer"):
        gateway.write(_CHARGE)

    assert billing.calls == 0


def test_a_found_result_that_cannot_be_converted_raises() -> None:
    gateway = IdempotentWriteGateway(external(Billing()), find=lambda _: {})

    with pytest.raises(AclConversionError, match="the response cannot be converted"):
        gateway.write(_CHARGE)


@pytest.mark.parametrize(
    ("field", "wrong", "rule"),
    [
        ("system", " ", "must not be blank"),
        ("operation", 5, "expected a str"),
        ("convert", None, "expected a function"),
        ("call", "post", "expected a function"),
        ("convert_back", {}, "expected a function"),
        ("refused", ValueError, "expected a tuple of exception classes"),
        ("not_sent", (KeyboardInterrupt,), "expected a tuple of exception classes"),
        ("no_answer", ("OSError",), "expected a tuple of exception classes"),
    ],
)
def test_an_external_call_validates_its_arguments(field: str, wrong: object, rule: str) -> None:
    with pytest.raises((TypeError, ValueError), match=rf"^{field} = .*: {rule}$"):
        external(Billing(), **{field: wrong})


def test_a_gateway_validates_its_arguments() -> None:
    wrong: Any = Billing().post

    for kind in (QueryGateway, WriteGateway, IdempotentWriteGateway):
        with pytest.raises(TypeError, match=r"^external = "):
            kind(wrong)
    with pytest.raises(TypeError, match=r"^find = 5: expected a function$"):
        IdempotentWriteGateway(external(Billing()), find=5)  # type: ignore[arg-type]


def raising(error: Exception) -> Callable[[Any], Any]:
    def function(_: object) -> object:
        raise error

    return function
