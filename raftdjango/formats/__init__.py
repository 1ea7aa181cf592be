"""Helpers that compose the messages that users and operators read."""
