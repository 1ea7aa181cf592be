"""Utilities for working with SQLite's SQL syntax, values and schemas."""

from raftdjango.formats.sql.driver import check_standard_driver

# Importing this package's modules with another driver would fail with an obscure error.
check_standard_driver()
