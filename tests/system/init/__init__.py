"""Real projects run `init`, pass their own tests, and serve from three nodes."""
