"""Writes, stores, checks and compares backups, and rebuilds a database from the archive."""
