"""Records what a worker's transaction changes, and turns that into a write-set's operations."""
