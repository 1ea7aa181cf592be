"""The system tables of every replicated database, and what all of raftdjango's tables share."""
