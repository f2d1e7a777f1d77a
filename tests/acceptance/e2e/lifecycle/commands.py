"""The commands that the run takes from the guides, as the guides print them."""

import enum
import re
import shlex
from collections.abc import Mapping

from tests.support.script import ROOT

_CHANGE = "change-a-running-service.md"
_BROKER = "change-the-broker.md"
_RESTORE = "restore.md"
_REMOVE = "pragmatic-ddd subscribers remove"
_RENAME = "pragmatic-ddd subscribers rename warehouse packing"


class Command(enum.Enum):
    """A guide's file name, and a command in it."""

    DOCTOR = _CHANGE, "pragmatic-ddd doctor"
    REMOVE = _CHANGE, f"{_REMOVE} packing"
    REMOVE_EVENT_TYPE = (
        _CHANGE,
        f"{_REMOVE} mail --event-type shop.order.cancelled --app shop:app",
    )
    PREVIEW_RENAME = _CHANGE, f"{_RENAME} --dry-run"
    RENAME = _CHANGE, _RENAME
    CREATE_TOPICS = _BROKER, "pragmatic-ddd topics create --app shop:app"
    MOVE = _BROKER, "pragmatic-ddd move-outbox --app shop:app"
    RESTORE = _RESTORE, "pg_restore --exit-on-error --dbname billing_restored billing.dump"
    ANALYZE = _RESTORE, "psql billing_restored -c 'ANALYZE'"
    RUN_WITHOUT_SAGA = _RESTORE, "pragmatic-ddd run --except-subscriber SAGA"

    def __init__(self, guide: str, text: str) -> None:
        self.guide = guide
        self.text = text

    def is_in_guide(self) -> bool:
        """Return whether a console line or a code span of the guide is exactly this command."""
        page = (ROOT / "docs" / "how-to" / self.guide).read_text()
        text = re.escape(self.text)
        return re.search(rf"\$ {text}$|`{text}`", page, re.MULTILINE) is not None

    def words(self, names: Mapping[str, str]) -> list[str]:
        """Split the command, and replace the guide's example names."""
        return [names.get(word, word) for word in shlex.split(self.text)]
