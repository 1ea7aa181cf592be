"""Benchmarks of raftcore without network or Django. Only those of the log use a disk."""
