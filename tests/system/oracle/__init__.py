"""Runs random programs concurrently on a cluster, and then serially on stock SQLite.

Both runs must give the same results.
"""
