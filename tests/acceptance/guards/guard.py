"""Load and apply the mutations in guards.toml."""

import tomllib
from pathlib import Path
from typing import Self

import attrs

ROOT = Path(__file__).parents[3]
LIST = Path(__file__).with_name("guards.toml")
PROMISES = tuple(f"G{number}" for number in range(1, 20))


@attrs.frozen(kw_only=True)
class Guard:
    """A piece of code that enforces a guarantee.

    Attributes:
        promise: The guarantee, one of ``PROMISES``.
        guard: A short description.
        file: Its path from the root of the repository.
        text: Its code, which occurs once in the file.
        without: The code that replaces it in the mutation.
        test: The test that must then fail.
    """

    promise: str = attrs.field(validator=attrs.validators.in_(PROMISES))
    guard: str
    file: str
    text: str
    without: str
    test: str

    @classmethod
    def all(cls) -> list[Self]:
        return [cls(**fields) for fields in tomllib.loads(LIST.read_text())["guard"]]

    @property
    def row(self) -> str:
        """Its row in the README."""
        return f"| {self.promise} | {self.guard} | `{self.file}` | `{self.test}` |"

    def occurrences(self, root: Path = ROOT) -> int:
        return (root / self.file).read_text().count(self.text)

    def taken_out(self, root: Path) -> str:
        """Return the file's text without the guard.

        Raises:
            ValueError: The guard does not occur exactly once, so the list is out of date.
        """
        if self.occurrences(root) != 1:
            raise ValueError(
                f"{self.file}: expected 1 match, found {self.occurrences(root)}: {self.text!r}"
            )
        return (root / self.file).read_text().replace(self.text, self.without)
