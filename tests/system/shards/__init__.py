"""Tests that the queries, tasks and backups for a shard key reach the right shard."""
