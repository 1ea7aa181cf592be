"""Random programs run concurrently on a cluster, then one by one on stock SQLite, and must agree."""
