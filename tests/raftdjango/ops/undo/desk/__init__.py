"""A small help desk whose models have every kind of reference."""
