"""TRANSITIONAL: the commands move to `cli/commands/`."""
