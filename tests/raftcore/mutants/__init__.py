"""Mutation tests: each mutant adds a bug that the tests or the simulator must detect."""
