"""The replica tree: how each replica selects its source, and how the tree appears in the status."""
