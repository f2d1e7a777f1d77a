"""The headers that a ``BrokerAdapter`` is given."""

import re

import pytest

from pragmatic_ddd.application.consumer import WireMessage
from pragmatic_ddd.application.consumer.adapter import partition_of
from pragmatic_ddd.application.consumer.wire_message import attributes_in, headers_of


@pytest.mark.parametrize("text", ["a\r\nce-type: other", ' "100%41" ', "订单\x00"])
def test_any_text_becomes_one_printable_word_and_returns_unchanged(text):
    headers = headers_of({"subject": text})

    assert re.fullmatch(r"[!-~]+", headers["ce-subject"])
    assert attributes_in(headers) == {"subject": text}


def test_only_prefixed_headers_are_attributes_in_any_case():
    assert attributes_in({"Ce-Id": "e-1", "type": "invoice"}) == {"id": "e-1"}


@pytest.mark.parametrize(
    ("value", "text"),
    [('"order 1"', "order 1"), (r'"a\"b\\%41"', 'a"b\\A'), ("%221%22", '"1"'), ('"a"b"', '"a"b"')],
)
def test_a_quoted_string_is_unescaped_before_it_is_percent_decoded(value, text):
    assert attributes_in({"ce-subject": value}) == {"subject": text}


def test_a_body_that_a_client_has_decoded_is_rejected():
    with pytest.raises(TypeError, match="body"):
        WireMessage({}, "text")


def test_an_aggregate_keeps_its_partition_in_every_release():
    assert partition_of("123456789", 256) == 0x26  # the check value of CRC-32 is 0xCBF43926
