"""The sharded app."""
