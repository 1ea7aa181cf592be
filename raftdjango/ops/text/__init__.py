"""Parses the times that operators type, and escapes the values that they are shown."""
