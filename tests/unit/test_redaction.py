"""Errors lose their secrets and keep the rest. The servers' messages are tested with servers."""

import pathlib
import re
import sys
import time
import traceback

import pytest

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd._redaction import linked_errors, redacted_error
from pragmatic_ddd._secret_text import without_secrets
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers
from pragmatic_ddd.ports.consumer import Failure
from tests.support.passwords import assert_hidden, passwords

URL = "amqp://ann:hunter2@host"
MASKED_URL = "amqp://ann:***@host"


class StatementError(Exception):
    """Has the attributes of SQLAlchemy's error."""

    def __init__(self, orig, params):
        super().__init__(f"(driver) {orig}")
        self.orig = orig
        self.params = params
        self.__cause__ = orig


class BrokenError(Exception):
    def __str__(self):
        raise ValueError


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "https://host/a?page=2&access_token=x1&b=3",
            "https://host/a?page=***&access_token=***&b=***",
        ),
        ("https://host?pass=x1&x2#access_token=x3", "https://host?pass=***&***#access_token=***"),
        ("https://host/a?next=1&amp;jwt=x1", "https://host/a?next=***&amp;jwt=***"),
        ("https://host/a?eDE= https://host/#x1", "https://host/a?*** https://host/#***"),
        ("mssql:///?odbc_connect=UID%3Dann%3BPWD%3Dx1", "mssql:///?odbc_connect=***"),
        ("with url: /a?code=x1 (Caused by", "with url: /a?code=*** (Caused by"),
        ("OSError('https://host/?auth=x'1'), then", "OSError('https://host/?auth=***'), then"),
        ("https://host/?to=https://ann:x1@b/?c=x2: 401", "https://host/?to=***?c=***: 401"),
        ("nats://x1@a:4222 nats://x@2@b", "nats://***@a:4222 nats://***@b"),
        ("nats://x1@a:4222,nats://x2@b", "nats://***@a:***@b"),
        ("https://x1:@host", "https://***:***@host"),
        pytest.param(f"mysql://ann:{'x' * 5000}@host", "mysql://ann:***@host", id="long"),
        ("UID=ann;PWD={x 1};", "UID=ann;PWD=***"),
        ("https://x1@host/1", "https://***@host/1"),
        ("https://x1#x2@host/1", "https://***@host/1"),
        ("host=db password='x 1' user=ann", "host=db password=*** user=ann"),
        (
            'violates "one"\nDETAIL:  Key (a, b)=(x1, x2) already exists.; advice',
            'violates "one"\nDETAIL:  Key (a, b)=(***) already exists.; advice',
        ),
        (
            "no operator\nLINE 1: a = 'x1'\n     ^\nHINT:  Add a cast.\n[SQL: a = 'x''1']",
            "no operator\nLINE 1: ***\nHINT:  Add a cast.\n[SQL: a = '***']",
        ),
        ("Duplicate entry 'x1-x", "Duplicate entry '***"),
        ("[SQL: a = 'x1-x", "[SQL: a = '***'"),
        (r"[SQL: a LIKE ? ESCAPE '\' OR b = 'x1']", "[SQL: a LIKE ? ESCAPE '***' OR b = '***']"),
        ("[SQL: /* don't lock */ a = 'x1']", "[SQL: /* don't lock */ a = '***']"),
    ],
)
def test_a_secret_is_masked_once(text, expected):
    assert without_secrets(text) == expected
    assert without_secrets(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        "postgresql://host:5432/shop and https://host/@ann",
        "did you mean https://host/a? Include ?token=.",
        "the order shop/ORDER#12 failed [SQL: UPDATE a SET b=?,c=? WHERE d=?]",
        "deadlock detected\nDETAIL:  Process 1 waits for ShareLock on transaction 2",
        'syntax error at or near "FORM"',
        "the order 'o1' is not valid, DETAIL: it is empty",
    ],
)
def test_other_text_stays(text):
    assert without_secrets(text) == text


def test_a_password_with_special_characters_is_masked():
    for password in passwords(200):
        if " " not in password:
            assert_hidden(password, redacted_error(OSError(f"at redis://ann:{password}@host/0")))


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        ('invalid input syntax for type uuid: "', "\\"),
        ("", "DETAIL:  Key ("),
        ("[SQL: '", "\\'"),
        *(("", repeated) for repeated in ("://", "://a", "?a", "&a=", "pwd={")),
        *(("https://host/?a=", repeated) for repeated in (".", "=", "&", "a")),
    ],
)
def test_a_long_value_does_not_take_quadratic_time(start, repeated):
    text = start + repeated * (300_000 // len(repeated))
    began = time.thread_time()

    without_secrets(text)

    assert time.thread_time() - began < 3


def test_groups_can_be_nested_beyond_the_recursion_limit():
    error = OSError(URL)
    for _ in range(sys.getrecursionlimit()):
        error = ExceptionGroup("retried", [error])

    *_, innermost = linked_errors(redacted_error(error))

    assert str(innermost) == MASKED_URL


def test_an_error_without_secrets_is_not_copied():
    error = ValueError("invalid address")
    error.__cause__ = BrokenError()

    assert redacted_error(error) is error


def test_a_copy_is_shown_like_the_error_which_is_not_changed():
    member = OSError(URL)
    member.add_note(URL)
    member.__context__ = KeyboardInterrupt(URL)
    with pytest.raises(ExceptionGroup) as raised:
        raise ExceptionGroup(URL, [member]) from LookupError(URL)
    member.__context__.__context__ = raised.value
    shown = "".join(traceback.format_exception(raised.value))

    copy = redacted_error(raised.value)

    assert "".join(traceback.format_exception(copy)) == shown.replace(URL, MASKED_URL)
    assert "".join(traceback.format_exception(raised.value)) == shown


def test_a_parameter_is_masked_in_an_unknown_message():
    params = [{"table": "orders", "profile": {"mail": "ann@example.com"}}]
    params.append(params)
    error = StatementError(OSError("ann@example.com verletzt orders_pkey"), params)

    copy = redacted_error(error)

    assert str(copy) == "(driver) *** verletzt orders_pkey"
    assert str(copy.__cause__) == "*** verletzt orders_pkey"


def test_a_log_handler_gets_a_record_without_secrets(caplog):
    error = OSError(URL)

    get_logger("pragmatic_ddd.example").error(
        "%s, %r, %s, %d", error, error, URL, 1, exc_info=error
    )

    (record,) = caplog.records
    assert record.message == f"{MASKED_URL}, OSError('{MASKED_URL}'), {MASKED_URL}, 1"
    assert str(record.exc_info[1]) == MASKED_URL


def test_the_header_of_a_dead_letter_has_no_secret():
    headers = dead_letter_headers(Failure(error=OSError(URL), attempts=1))

    assert headers["dead_letter_error"] == f"OSError: {MASKED_URL}"


def test_no_module_creates_a_logger_without_the_filter():
    root = pathlib.Path(__file__).parents[2]
    files = [*(root / "pragmatic_ddd").rglob("*.py"), *(root / "adapters").rglob("*.py")]
    creates_logger = re.compile(r"= logging\.getLogger\((__name__|\"pragmatic_ddd)")

    found = [file.name for file in files if creates_logger.search(file.read_text("utf-8"))]

    assert found == ["_loggers.py"]
