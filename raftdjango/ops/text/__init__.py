"""Parses the times that operators enter, and escapes values for display in a terminal."""
