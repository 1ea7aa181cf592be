"""A Django database backend that replicates SQLite with Raft.

PYTEST_DONT_REWRITE: pytest would otherwise warn if this package is imported before pytest starts,
because the distribution includes a plugin.
"""

__version__ = "0.10.0"
