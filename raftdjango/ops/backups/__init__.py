"""Writes backups, stores them, and rebuilds a database from the archive."""
