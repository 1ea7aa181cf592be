"""Whole database files on their way between nodes. Messages and operators call them copies."""
