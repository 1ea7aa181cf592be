"""Makes an existing SQLite file the database of a cluster."""
