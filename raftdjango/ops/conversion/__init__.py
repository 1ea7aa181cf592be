"""Copies a database of another engine, such as PostgreSQL, into a plain SQLite file.

This package runs with the project's old settings, so it must work without raftdjango in
`INSTALLED_APPS`. It never writes to the source database.

    convert.py      the steps of an inspection and of a copy
    report.py       the findings, and their layout
    source.py       reads one snapshot of the source database
    target.py       creates, fills and checks the SQLite file
    migrating.py    the child process that runs the project's migrations on SQLite
    tables.py       decides which tables are copied, and reports the data that is not
    rows.py         copies a table, and compares each stored value with the original
    columns.py      translates the values of one column
"""

from raftdjango.ops.conversion.convert import copy_to_sqlite, inspect_source
from raftdjango.ops.conversion.report import Report

__all__ = ["Report", "copy_to_sqlite", "inspect_source"]
