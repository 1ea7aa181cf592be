"""An application with full-text search, whose triggers also keep a history of changes."""
