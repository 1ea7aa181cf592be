"""Capture the rows that a transaction changes and convert them to write-set operations."""
