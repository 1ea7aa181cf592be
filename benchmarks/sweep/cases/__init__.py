"""The cases of the sweep, by interface. `benchmarks.sweep.case` explains how to add a case."""
