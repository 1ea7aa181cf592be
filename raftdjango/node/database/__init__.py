"""Notices damage to a node's database or log, and replaces them from the other members."""
