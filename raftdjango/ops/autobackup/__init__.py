"""`raftctl autobackup`: writes the daily backups, and checks that they can be restored."""
