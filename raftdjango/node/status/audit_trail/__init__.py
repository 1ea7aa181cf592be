"""The audit trail, which records events such as elections, membership changes and restores."""
