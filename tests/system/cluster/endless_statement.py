"""An SQL statement that never finishes."""

from __future__ import annotations

ENDLESS = (
    'UPDATE "project_item" SET "name" = \'FROM "a secret"\' WHERE "value" < '
    "(WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n)"
)
