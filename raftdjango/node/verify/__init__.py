"""Compares this node's database with those of the other members."""
