"""Tracks writes as they are proposed, forwarded to the leader, appended and applied."""
