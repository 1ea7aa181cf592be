"""Converts an ordinary SQLite database into a replicated database."""
