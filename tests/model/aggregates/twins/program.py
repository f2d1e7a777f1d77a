"""The text of a program, and the rows that it means to store."""

import contextlib
import copy
import itertools
import random

from tests.model.aggregates.twins.styles import STYLES
from tests.model.aggregates.twins.tables import INITIAL_ROWS, delete_row, is_of_subclass

SUBCLASSES = {"Order": "RushOrder", "Line": "GiftLine"}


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
        autoflushes: Whether a query at this point flushes the session.
        flushed_rows: ``rows`` at each point after ``work.remove`` at which a flush may have run.
        has_flushed_removal: Whether a flush has certainly followed ``work.remove``.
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
        self.flushed_rows = []
        self.has_flushed_removal = False
        self._depth = 0
        self.autoflushes = self.chance(0.75)
        if not self.autoflushes:
            self.write("session.autoflush = False")

    def write(self, statement):
        self.statements.append("    " * self._depth + statement)
        if self.autoflushes:
            self.note_possible_flush()

    @contextlib.contextmanager
    def block(self, header):
        self.write(header)
        self._depth += 1
        yield
        self._depth -= 1

    def note_possible_flush(self):
        if self.removed_root:
            self.flushed_rows.append(copy.deepcopy(self.rows))

    def note_flush(self):
        self.note_possible_flush()
        self.has_flushed_removal = bool(self.removed_root)
        self.orphaned.clear()

    def note_query(self):
        if self.autoflushes:
            self.note_flush()

    def class_name(self, base_name, row_id):
        is_subclass = self.style.inheritance and is_of_subclass(row_id)
        return SUBCLASSES[base_name] if is_subclass else base_name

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
        return self.without_removed(self.rows)

    def without_removed(self, rows):
        remaining = {table: dict(table_rows) for table, table_rows in rows.items()}
        if self.removed_root:
            delete_row(remaining, *self.removed_root)
        return remaining

    def _row_keys(self):
        return {(table, key) for table, table_rows in self.rows.items() for key in table_rows}
