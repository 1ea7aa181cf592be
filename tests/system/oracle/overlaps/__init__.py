"""Transactions that overlap and pause, in two databases: only those may fail that fail on SQLite."""
