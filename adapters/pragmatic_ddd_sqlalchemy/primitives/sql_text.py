"""Recognizes what a compiled or hand-written SQL statement does, from its text."""

import re

from pragmatic_ddd_sqlalchemy.primitives.sql import COMMENTS

# In a statement that starts with WITH, a write follows a parenthesis, or the column that ends
# PostgreSQL's SEARCH or CYCLE clause. That excludes FOR UPDATE, and most words in literals.
_WRITE = re.compile(
    rf"""{COMMENTS}(?:
        (?:INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CALL)\b
      | COPY\b[^()]*(?:\([^()]*\))?\s*FROM\b
      | WITH\b.*(?:[()]|\b(?:SET|USING)\s+\S+\s){COMMENTS}(?:
            (?:INSERT|MERGE|REPLACE)\s[^()']*\bINTO
          | DELETE\s[^()']*\bFROM
          | UPDATE\s.*\bSET
        )\b
    )""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)


def is_writing(sql: str) -> bool:
    """Return whether a statement changes rows, or calls a procedure that may."""
    return _WRITE.match(sql) is not None
