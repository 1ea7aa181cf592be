"""Reads the applied entries, and writes them to the archive. `raftdjango.archive` has its format."""
