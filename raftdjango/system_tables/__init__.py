"""The system tables, which raftdjango keeps for itself in every replicated database."""
