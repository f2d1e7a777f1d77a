"""Generated passwords with the characters that URL parsers misread, and a check for leaks."""

import random
import re
from collections.abc import Iterator

_SPECIAL = [*"@@@///??##::,,;&=%[]+ \\'\"$\N{FULLWIDTH NUMBER SIGN}", "://", "%4", "?x="]
_LETTERS = "zqjxkv"


def passwords(count: int) -> Iterator[str]:
    """Yield the same passwords on each run. Their parts do not occur in any message."""
    generator = random.Random(count)

    def part() -> str:
        if generator.random() < 0.25:
            return str(generator.randint(41_000, 41_999))  # looks like a port
        return "zq" + "".join(generator.choices(_LETTERS, k=4))

    for _ in range(count):
        rest = [generator.choice(_SPECIAL) + part() for _ in range(generator.randint(1, 3))]
        yield "".join([part() if generator.random() < 0.8 else "", *rest])


def assert_hidden(password: str, *shown: object) -> None:
    """Assert that no part of a generated password is in these objects or their exception chains."""
    parts = re.findall(rf"zq[{_LETTERS}]{{4}}|41\d\d\d", password)
    assert parts
    for inspected in shown:
        text = f"{inspected} {inspected!r}"
        assert not [part for part in parts if part in text], f"{password!r} is revealed by {text}"
        if isinstance(inspected, BaseException):
            assert_hidden(password, *filter(None, (inspected.__cause__, inspected.__context__)))
