"""Overlapping transactions in two databases, which may fail only if they fail on SQLite too."""
