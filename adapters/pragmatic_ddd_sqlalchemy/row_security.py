"""Detects PostgreSQL row-level security that hides the library's rows from the connected role.

A hidden row causes no error: a relay finds nothing to send, and reports an empty backlog.
"""

import logging

import attrs
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.sql import schema_of

_logger = logging.getLogger(__name__)

# One row for each command that the role is granted, unless it bypasses row-level security.
# INSERT is left out, because a policy that rejects it causes an error.
_COMMANDS = sa.text("""
SELECT CAST(t.oid AS text) AS table_name, quote_ident(current_user) AS role_name,
    COALESCE(bool_or(p.polpermissive), false) AS has_policy,
    COALESCE(bool_or(p.polpermissive AND pg_get_expr(p.polqual, p.polrelid) = 'true')
        AND bool_and(p.polpermissive OR pg_get_expr(p.polqual, p.polrelid) = 'true'),
        false) AS covers_all_rows
FROM to_regclass(
    concat_ws('.', quote_ident(CAST(:schema AS text)), quote_ident(CAST(:name AS text)))) AS t (oid)
CROSS JOIN (VALUES ('SELECT', 'r'), ('UPDATE', 'w'), ('DELETE', 'd')) AS c (privilege, code)
LEFT JOIN pg_policy AS p ON p.polrelid = t.oid AND CAST(p.polcmd AS text) IN ('*', c.code)
    AND EXISTS (
        SELECT 1 FROM unnest(p.polroles) AS r (oid)
        WHERE CASE WHEN r.oid = 0 THEN true ELSE pg_has_role(r.oid, 'USAGE') END)
WHERE row_security_active(t.oid) AND has_table_privilege(t.oid, c.privilege)
GROUP BY t.oid, c.privilege
""")


@attrs.frozen(kw_only=True)
class HiddenRows:
    """Row-level security on one table.

    Attributes:
        problem: What it does.
        fix: The statements that remove it.
        is_certain: Whether it hides every row. Otherwise, a policy's condition decides.
    """

    problem: str
    fix: str
    is_certain: bool


def warn_of_hidden_rows(engine: sa.Engine, table: sa.Table) -> None:
    """Log the result of ``hidden_rows``, if any."""
    if engine.dialect.name == "postgresql":
        with translated(), engine.connect() as connection:
            if (hidden := hidden_rows(table, connection)) is not None:
                _logger.warning("%s: %s", hidden.problem, hidden.fix)


def hidden_rows(table: sa.Table, connection: sa.Connection) -> HiddenRows | None:
    """Describe a table's row-level security, unless this role reaches all of its rows."""
    if connection.dialect.name != "postgresql":
        return None
    location = {"schema": schema_of(table, connection), "name": table.name}
    commands = connection.execute(_COMMANDS, location).all()
    if all(command.covers_all_rows for command in commands):
        return None
    name = commands[0].table_name
    role = commands[0].role_name
    is_certain = not any(command.has_policy for command in commands)
    effect = "hides all rows" if is_certain else "may hide rows"
    return HiddenRows(
        problem=f"for user {role}, row-level security {effect} of {name}",
        fix=f"ALTER TABLE {name} DISABLE ROW LEVEL SECURITY, or drop any restrictive policy and "
        f"CREATE POLICY all_rows ON {name} TO {role} USING (true)",
        is_certain=is_certain,
    )
