"""Parses the times that operators enter, and escapes values for terminals and for systemd."""
