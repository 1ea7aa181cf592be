"""The tables that raftdjango keeps for itself in every replicated database."""
