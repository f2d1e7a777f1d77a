"""The check that keeps the release from before a rename or move from starting."""

import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.adapters.sqlalchemy.operations.moving.test_moves import (
    RENAME,
    cli,
    command,
    release,
    slow_on_servers,
    store_of,
)
from tests.support.durable.service import (
    GROUP,
    Step,
    an_app,
    on_postgresql,
)

__all__ = ["cli", "command", "release", "store_of"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

OLD_GROUP = "outbox_message"
MOVE = f"move --from-group {OLD_GROUP} --yes"


def doctor_errors(app):
    results = app.run_checks(skip=set(CHECKS) - {"deliveries"})
    findings = [finding for result in results for finding in result.findings]
    return [finding for finding in findings if finding.severity == "error"]


def test_doctor_fails_for_a_release_that_would_not_start(store_of, release, command):
    store_of(GROUP, "old")
    assert command(release("new"), RENAME).code == 0

    (error,) = doctor_errors(release("old"))

    assert "subscribers rename new old" in error.fix
    assert doctor_errors(release("new")) == []


@slow_on_servers
@pytest.mark.parametrize(
    ("name", "group", "words", "undo"),
    [
        ("newer", OLD_GROUP, "rename new newer --yes", "rename newer old"),
        ("new", GROUP, MOVE, "move --from-group shop"),
    ],
)
def test_the_first_name_stays_reserved_after_a_second_move(
    name, group, words, undo, *, store_of, release, command
):
    store_of(OLD_GROUP, "old")
    assert command(release("new", group=OLD_GROUP), RENAME).code == 0
    assert command(release(name, group=group), words).code == 0

    with pytest.raises(ConfigurationError, match=undo), release("old", group=OLD_GROUP):
        pass


@on_postgresql
@pytest.mark.parametrize(
    "restriction",
    [
        "ALTER USER {user} SET default_transaction_read_only = on",
        "REVOKE UPDATE ON durable_subscription FROM {user}",
        "REVOKE ALL ON durable_timer FROM {user}",
    ],
)
def test_the_check_needs_no_privilege_of_its_own(
    restriction, *, store_of, release, command, database, new_engine
):
    store_of(GROUP, "old")
    assert command(release("new"), RENAME).code == 0
    user = f"web_{secrets.token_hex(4)}"
    schema = sa.inspect(database).default_schema_name

    def execute(statements):
        with database.begin() as connection:
            connection.exec_driver_sql(statements)

    def start(name):
        app = an_app(new_engine(database.url.set(username=user, password=user)), roles=[])
        app.subscriber(name, event_type=Step)(lambda event: None)
        with app:
            pass

    execute(f"CREATE USER {user} PASSWORD '{user}'; GRANT USAGE ON SCHEMA {schema} TO {user}")
    try:
        execute(f"GRANT ALL ON ALL TABLES IN SCHEMA {schema} TO {user}")
        execute(restriction.format(user=user))
        start("new")
        if "durable_timer" not in restriction:
            with pytest.raises(ConfigurationError, match="has moved"):
                start("old")
    finally:
        execute(f"DROP OWNED BY {user}; DROP USER {user}")
