"""Tests of overlapping transactions in two databases.

A transaction may fail only if it would also fail on stock SQLite.
"""
