"""The system tables of a replicated database, and helpers shared by raftdjango's own tables."""
