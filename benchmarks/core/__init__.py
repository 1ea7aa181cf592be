"""Benchmarks of raftcore without a network or Django. Only the log benchmarks use a disk."""
