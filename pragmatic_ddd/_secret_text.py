"""Finds the passwords and the database values in the text of an error, and masks them.

It works on text, because an error can quote another one, as ``PendingRollbackError`` does. If the
end of a value is not found, the rest of the text is masked. Masking twice changes nothing.
"""

import re
from typing import Final

MASK: Final = "***"

# A user without a password may be a token.
_LONE_USER = re.compile(r"(?<=://)[^\s:/]+(?=:?@)")
# It takes the rest of the word even without an @, so that no text is searched twice.
_URL_PASSWORD = re.compile(r"(://[^\s:/]*:)(?:\S*(@))?(\S*)")
_NAMED_PASSWORD = re.compile(
    r"((?:password|passwd|pwd)=)(?:'[^']*'|\"[^\"]*\"|\{[^{}]*\}[^\s&]*|[^\s&]+)", re.IGNORECASE
)
# Any option may hold a credential, whatever its name. HTTP clients also quote a URL without its
# scheme. The search for the end of an address stops at the next one, so that it takes linear time.
_OPTIONS = re.compile(
    r"(://(?:(?!://)[^\s\"?#])*+(?=[?#])|(?=[?&#][\w.%;\[\]-]++=[.,]?+[^\s\"]))([^\s\"]+)"
)
# One option of those. An equals sign that no value follows may be the padding of a token.
_OPTION = re.compile(r"([?&#](?:[\w.%;\[\]-]++=(?=[^=?&#]))?)[^?&#]+")
_CLOSING_PUNCTUATION = "'`)]}>.,:;\\"

# The ``repr`` of an error escapes its line breaks, and may escape its quotes.
_BREAK = r"(?:\n|\\n)"
# Limited, like a key's columns, because a search from each position would take quadratic time.
_ESCAPES = r"\\{0,15}"
_QUOTE = rf"{_ESCAPES}'"
_KEY = r"Key \([^=\n]{0,1000}\)=\("
# What can follow the server's message: SQLAlchemy's additions, or nothing.
_END = r"\s\[SQL: |\s\(Background on this error|\Z"
_NEXT_FIELD = rf"{_BREAK}(?:DETAIL:  |HINT:  |QUERY:  |CONTEXT:  |LINE \d+: )"
_CLOSING_QUOTE = rf"{_ESCAPES}\"(?:{_NEXT_FIELD}|\n?(?:{_END})|', '[A-Za-z]': )"

# The text before a value, and the text after it.
_DELIMITERS = (
    # PostgreSQL's fields. The details of a conflict name only processes, locks and tables.
    (rf"DETAIL:  {_KEY}", r"\) (?:already exists|is not present in|is still ref)"),
    (rf"DETAIL:  (?!{_KEY}|Process \d+ waits|Reason code: )", rf"{_BREAK}HINT:  "),
    (r"CONTEXT:  (?!while \w+ (?:index )?tuple)", r"\Z"),
    (r"QUERY:  ", r"\Z"),
    (rf"{_BREAK}LINE \d+: ", rf"{_BREAK}HINT:  "),
    # The same fields in the dict that pg8000 shows
    (rf", {_QUOTE}[DWq]{_QUOTE}: \\*['\"]", rf"{_ESCAPES}['\"], {_QUOTE}[HPWpqstcdnF]{_QUOTE}: "),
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
# Not compiled here, because that would slow the import, and most processes never need them.
_VALUES = [
    rf"({before})(?!{re.escape(MASK)})(?s:.*?)(?={after}|{_END})" for before, after in _DELIMITERS
]
_PARAMETERS = r"(?s)(\]\s\[parameters: ).*?(?=\]\s\(Background on this error|\]?\Z)"
_STATEMENT = r"(?s)\[SQL: .*?(?=\]\s(?:\[parameters: |\[SQL parameters |\(Background)|\Z)"
_STRING_LITERAL = (
    r"(?s)(?<=ESCAPE )'\\'"  # in standard SQL, this backslash does not escape the quote
    r"|(?!(?<=\w\w)'[st]\b)"  # the apostrophe of "can't" would swap the inside and the outside
    r"'(?:[^'\\]|''|\\.?)*(?:'|\Z)"
)


def without_secrets(text: str) -> str:
    """Mask passwords, a statement's parameters and literals, and the values that a server quotes.

    Call it before the text is truncated or collapsed to one line.
    """
    text = re.sub(_PARAMETERS, rf"\1{MASK}", text)
    text = re.sub(_STATEMENT, lambda statement: without_literals(statement[0]), text)
    for value in _VALUES:
        text = re.sub(value, rf"\1{MASK}", text)
    return without_passwords(text)


def without_passwords(text: str) -> str:
    """Mask passwords, and in each URL a user without one and the values of query and fragment."""
    text = _LONE_USER.sub(MASK, text)
    text = _URL_PASSWORD.sub(lambda url: f"{url[1]}{MASK}@{url[3]}" if url[2] else url[0], text)
    text = _NAMED_PASSWORD.sub(rf"\1{MASK}", text)
    return _OPTIONS.sub(_without_option_values, text)


def without_literals(text: str) -> str:
    """Mask everything between single quotes, and after one that is not closed."""
    return re.sub(_STRING_LITERAL, f"'{MASK}'", text)


def _without_option_values(url: re.Match[str]) -> str:
    address, rest = url.groups()
    options = rest.rstrip(_CLOSING_PUNCTUATION)
    return address + _OPTION.sub(rf"\1{MASK}", options) + rest[len(options) :]
