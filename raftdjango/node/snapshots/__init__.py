"""Copies of the database, from a member that has it to one that has lost it."""
