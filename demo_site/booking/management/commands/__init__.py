"""Management commands for the demo site."""
