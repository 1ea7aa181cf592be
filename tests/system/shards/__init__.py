"""Each key has one shard, and its queries, tasks and backups reach that one."""
