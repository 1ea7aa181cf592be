"""Utilities for working with SQLite's SQL syntax, values and schemas.

This package is the lowest layer, so it must not import any other raftdjango package.
"""
