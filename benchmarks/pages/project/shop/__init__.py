"""A small shop. It is not part of the `benchmarks` package, so other checkouts can run it too."""
