"""The project whose files are stored. Each earlier release runs it too, unchanged."""
