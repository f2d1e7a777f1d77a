"""The text of a program, and the rows that it means to store."""

import copy
import itertools
import random

from tests.model.aggregates.twins.styles import STYLES
from tests.model.aggregates.twins.tables import INITIAL_ROWS, delete_row


class NotApplicableError(Exception):
    """A step does not fit the style or the rows. It raises this before it writes anything."""


def require(condition):
    if not condition:
        raise NotApplicableError


class Program:
    """Steps write their statements here, and apply their meaning to ``rows``.

    Attributes:
        reads: A description of each ``see(...)``, in order.
        removed_root: The table and id passed to ``work.remove``. It stays in ``rows``.
        backref_lines: The ids of the lines that a backref has put into ``order.lines``.
        orphaned: The table and id of each row that has gone with an orphan since the last query.
    """

    def __init__(self, seed):
        self.seed = seed
        self.random = random.Random(seed)
        # Consecutive seeds cover every style on both kinds of engine.
        self.style = STYLES[seed % len(STYLES)]
        self.is_async = seed // len(STYLES) % 3 == 0
        self.statements = []
        self.reads = []
        self.rows = copy.deepcopy(INITIAL_ROWS)
        self.new_ids = itertools.count(101)
        self.is_in_savepoint = False
        self.removed_root = None
        self.backref_lines = set()
        self.orphaned = set()

    def write(self, statement):
        self.statements.append(f"    {statement}" if self.is_in_savepoint else statement)

    def draw_step(self, weights):
        while True:
            (step,) = self.random.choices(list(weights), list(weights.values()))
            try:
                return step(self)
            except NotApplicableError:
                continue

    def chance(self, probability):
        return self.random.random() < probability

    def choose(self, options):
        require(options)
        return self.random.choice(options)

    def choose_id(self, table, *, excluding=()):
        return self.choose([key for key in self.intended_rows()[table] if key not in excluding])

    def orphan(self, line_id):
        before = self._row_keys()
        delete_row(self.rows, "lines", line_id)
        self.orphaned |= before - self._row_keys()

    def intended_rows(self):
        """Return what a commit at this point should store."""
        rows = {table: dict(table_rows) for table, table_rows in self.rows.items()}
        if self.removed_root:
            delete_row(rows, *self.removed_root)
        return rows

    def _row_keys(self):
        return {(table, key) for table, table_rows in self.rows.items() for key in table_rows}
