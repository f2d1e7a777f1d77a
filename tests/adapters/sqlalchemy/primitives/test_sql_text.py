"""Recognizing a write from the text of a statement."""

import pytest

from pragmatic_ddd_sqlalchemy.primitives.sql_text import is_writing

_WITH = "WITH one AS (SELECT 1 AS id)"


@pytest.mark.parametrize("comments", ["", " /* a\ntracer */ -- a remark\n"])
@pytest.mark.parametrize(
    "sql",
    [
        "insert into notes values (1)",
        'UPDATE"notes" SET id = 1',
        "DELETE FROM notes",
        "REPLACE INTO notes VALUES (1)",
        "MERGE INTO notes USING one ON true WHEN MATCHED THEN DELETE",
        "TRUNCATE notes",
        "CALL archive()",
        "COPY notes (id) FROM STDIN",
        f"{_WITH} INSERT INTO notes SELECT id FROM one",
        f"{_WITH} INSERT OR IGNORE INTO notes SELECT id FROM one",
        f"{_WITH} REPLACE INTO notes SELECT id FROM one",
        f"{_WITH} MERGE INTO notes USING one ON true WHEN MATCHED THEN DELETE",
        f"{_WITH} -- then\nUPDATE notes JOIN (SELECT 1) other SET id = 1",
        f"{_WITH} DELETE notes FROM notes JOIN one USING (id)",
        f"{_WITH} CYCLE id SET is_cycle USING path DELETE FROM notes",
        f"{_WITH} SEARCH DEPTH FIRST BY id SET place INSERT INTO notes SELECT id FROM one",
        "WITH gone AS (DELETE FROM notes RETURNING id) SELECT id FROM gone",
    ],
)
def test_a_write_is_recognized(comments, sql):
    assert is_writing(comments + sql)


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT * FROM notes FOR UPDATE",
        "/* INSERT INTO notes */ SELECT 1",
        "SAVEPOINT one",
        "COPY notes TO STDOUT",
        "COPY (SELECT id FROM notes) TO STDOUT",
        f"{_WITH} SELECT id FROM notes WHERE id IN (SELECT id FROM one) FOR UPDATE OF notes",
        f"{_WITH} SELECT upper(REPLACE (label, 'a', 'b')), (updated_at) FROM notes",
        f"{_WITH} SELECT '(delete me)' FROM notes WHERE label = 'insert into'",
    ],
)
def test_another_statement_is_not_a_write(sql):
    assert not is_writing(sql)
