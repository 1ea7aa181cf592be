"""The requests and bytes that the archive, the daily backups and the rehearsal cost."""
