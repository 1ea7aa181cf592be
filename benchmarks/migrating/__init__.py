"""`python -m benchmarks.migrating` measures a large migration's write pause and memory usage."""
