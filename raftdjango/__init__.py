"""A Django database backend that replicates SQLite with Raft."""

__version__ = "0.6.0"
