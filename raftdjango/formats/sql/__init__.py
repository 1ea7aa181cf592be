"""Utilities for working with SQLite's SQL syntax, values and schemas.

This package is the lowest layer, so it must not import any other raftdjango package.
"""

from raftdjango.formats.sql.driver import check_standard_driver

# Importing this package's modules with another driver would fail with an obscure error.
check_standard_driver()
