"""Finds the passwords and the database values in the text of an error, and masks them.

It works on text, because an error can quote another one, as ``PendingRollbackError`` does. If the
end of a value is not found, the rest of the text is masked. Masking twice changes nothing.
"""

import re
from typing import Final

MASK: Final = "***"

_PASSWORD = re.compile(
    r"(://[^\s:/]*:)\S*(?=@)"
    r"|(https?://)[^\s:/@]+(?=@)"  # a token in place of the user
    r"|(password=)(?:'[^']*'|\"[^\"]*\"|[^\s&]+)"
    r"|([?&][\w.-]*(?:token|key|secret|sig|signature|passwd|pwd)=)[^\s&'\"]+",
    re.IGNORECASE,
)

# The ``repr`` of an error escapes its line breaks, and may escape its quotes.
_BREAK = r"(?:\n|\\n)"
_QUOTE = r"\\*'"
# What can follow the server's message: SQLAlchemy's additions, or nothing.
_END = r"\s\[SQL: |\s\(Background on this error|\Z"
_NEXT_FIELD = rf"{_BREAK}(?:DETAIL:  |HINT:  |QUERY:  |CONTEXT:  |LINE \d+: )"
_CLOSING_QUOTE = rf"\\*\"(?:{_NEXT_FIELD}|\n?(?:{_END})|', '[A-Za-z]': )"

# The text before a value, and the text after it.
_DELIMITERS = (
    # PostgreSQL's fields. The details of a conflict name only processes, locks and tables.
    (r"DETAIL:  Key \([^=\n]*\)=\(", r"\) (?:already exists|is not present in|is still ref)"),
    (r"DETAIL:  (?!Key \([^=\n]*\)=\(|Process \d+ waits|Reason code: )", rf"{_BREAK}HINT:  "),
    (r"CONTEXT:  (?!while \w+ (?:index )?tuple)", r"\Z"),
    (r"QUERY:  ", r"\Z"),
    (rf"{_BREAK}LINE \d+: ", rf"{_BREAK}HINT:  "),
    (r", '[DWq]': ['\"]", r"['\"], '[HPWpqstcdnF]': ['\"]"),  # the same fields, in pg8000's dict
    # PostgreSQL's messages
    (r"invalid input (?:syntax|value) for [^:\n]*: \\*\"", _CLOSING_QUOTE),
    (r"(?:malformed \w+ literal|invalid \w+ value|out of range|in tsquery): \\*\"", _CLOSING_QUOTE),
    (r"\bvalue \"(?=[^\"]*\" (?:is out of range|for \"))", r"\""),
    (rf"at or near \"(?=E?{_QUOTE})", _CLOSING_QUOTE),
    (r"invalid input for query argument \$\d+[^:\n]*: ", r"\Z"),  # asyncpg
    # MySQL and MariaDB
    (rf"Duplicate entry {_QUOTE}", rf"{_QUOTE} for key "),
    (rf"[Ii]ncorrect [\w() ]+ value: {_QUOTE}", rf"{_QUOTE} for (?:column|function) "),
    (rf"syntax to use near {_QUOTE}", rf"{_QUOTE} at line \d"),
    (rf"(?:character string:|Cannot convert string|is out of range in) {_QUOTE}", r"\Z"),
    (rf", record {_QUOTE}", rf"{_QUOTE} would lead to "),
    (r"Table has no partition for value ", r"\Z"),
    # SQLite
    (rf"(?:\bnear|unrecognized token:) \"(?={_QUOTE})", r"\": syntax error"),
    (rf"(?:to UTF-8 column .* with text|JSON path error near|bad JSON path:) {_QUOTE}", r"\Z"),
    # The library's column types
    (r"invalid value for a column of [^'\"\n]*[ (]['\"]", r"['\"][^'\"]*\Z"),
)
_VALUES = [
    re.compile(rf"({before})(?!{re.escape(MASK)})(?s:.*?)(?={after}|{_END})")
    for before, after in _DELIMITERS
]
_PARAMETERS = re.compile(
    r"(\]\s\[parameters: ).*?(?=\]\s\(Background on this error|\]?\Z)", re.DOTALL
)
_STATEMENT = re.compile(
    r"\[SQL: .*?(?=\]\s(?:\[parameters: |\[SQL param|\(Background)|\Z)", re.DOTALL
)
_STRING_LITERAL = re.compile(r"'(?:[^'\\]|''|\\.)*'", re.DOTALL)


def without_secrets(text: str) -> str:
    """Mask passwords, a statement's parameters and literals, and the values that a server quotes.

    Call it before the text is truncated or collapsed to one line.
    """
    if " " in text:  # most arguments of a log record are ids and names
        text = _PARAMETERS.sub(rf"\1{MASK}", text)
        text = _STATEMENT.sub(_without_literals, text)
        for value in _VALUES:
            text = value.sub(rf"\1{MASK}", text)
    return without_passwords(text)


def without_passwords(text: str) -> str:
    """Mask the password or token of each URL and connection string."""
    return _PASSWORD.sub(rf"\1\2\3\4{MASK}", text)


def _without_literals(statement: re.Match[str]) -> str:
    return _STRING_LITERAL.sub(f"'{MASK}'", statement[0])
