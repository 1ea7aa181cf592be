"""Turns an ordinary SQLite database into a replicated one."""
