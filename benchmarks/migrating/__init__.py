"""`python -m benchmarks.migrating`: the pause that a large migration causes, and its memory."""
