"""Finds the valid name that a misspelt setting resembles.

``bind`` matches against the keys of one config, and ``doctor`` against those of an application.
Each decides how close a name must be, because it may belong to other software.
"""

import difflib
import re
from collections.abc import Collection, Iterator

import attrs

from pragmatic_ddd.application.configuration.sources import variables_of
from pragmatic_ddd.ports.configuration import IConfigurationSource

# The minimum similarities of a match.
ANY = 0.0
SIMILAR = 0.8
TYPO = 0.94  # one or two letters, because other services' topic keys are similar too

# Kubernetes sets these for every service, such as one named outbox-relay.
_SERVICE_LINK = re.compile(r"_(SERVICE_HOST$|SERVICE_PORT|PORT$|PORT_\d)")


@attrs.frozen
class NameMatcher:
    """Compares a name with the valid ones. All have the form ``BATCH_SIZE``."""

    valid: Collection[str]

    def nearest(self, name: str, similarity: float) -> str | None:
        """Return the most similar valid name, if it has at least this similarity."""
        return next(iter(difflib.get_close_matches(name, self.valid, 1, similarity)), None)

    def completion_of(self, name: str) -> str | None:
        """Return the first valid name with these words, as ``SASL_USERNAME`` for ``USERNAME``."""
        return next((valid for valid in self.valid if f"_{name}_" in f"_{valid}_"), None)

    def ending_of(self, name: str) -> str | None:
        """Return the longest valid name after a prefix, as ``CLIENT_ID`` for ``EU_CLIENT_ID``."""
        endings = (valid for valid in self.valid if name.endswith(f"_{valid}"))
        return max(endings, key=len, default=None)


def unknown_variables(
    source: IConfigurationSource, valid: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield the prefix and the name of each environment variable that could be a misspelling."""
    for prefix, name in variables_of(source):
        if name not in valid and not _SERVICE_LINK.search(name):
            yield prefix, name
