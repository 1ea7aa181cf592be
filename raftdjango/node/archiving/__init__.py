"""Continuous archiving of applied entries. `raftdjango.formats.archive` defines the file format."""
