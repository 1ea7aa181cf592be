"""Clients that run on all nodes of a real cluster, and checkers that verify their results."""
