"""Benchmarks that measure raftdjango and its alternatives side by side in one run."""
