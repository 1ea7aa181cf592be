"""The SQL of a pending migration is searched for the tables and columns that it drops."""

import pytest
from django.db.migrations import RunSQL

from raftdjango.integration.migration_analysis.losses import find_sql_drops
from raftdjango.integration.migration_analysis.steps import Effect


@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        (['DROP TABLE IF EXISTS "Old"'], ["the table old"]),
        ([[("ALTER TABLE a DROP COLUMN b", [])]], ["the column a.b"]),
        (["DROP TABLE a", "CREATE TABLE a (id)"], ["the table a"]),
        (["-- Drop table b later.", "DROP TABLE a"], ["the table a"]),
        (["CREATE TEMP TABLE a (id)", "DROP TABLE temp.a"], []),
        (["DROP TABLE IF EXISTS a; CREATE TABLE a AS SELECT 1; DROP TABLE a"], []),
        (["CREATE TABLE b AS SELECT * FROM a; DROP TABLE a; ALTER TABLE b RENAME TO a"], []),
        (["ALTER TABLE a RENAME TO b; CREATE TABLE a AS SELECT * FROM b; DROP TABLE b"], []),
        (["DROP VIEW a; DROP INDEX b; ALTER TABLE c DROP CONSTRAINT d"], []),
    ],
)
def test_drops(scripts, expected):
    effects = [Effect(lambda alias: True, None, operation=RunSQL(sql)) for sql in scripts]
    assert find_sql_drops(effects) == expected
