"""Benchmarks whose processes write through the ORM, without HTTP or network delay."""
