"""Continuous archiving of applied entries. `raftdjango.archive` defines the file format."""
