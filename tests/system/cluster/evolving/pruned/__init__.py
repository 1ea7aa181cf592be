"""A release that keeps the squashed migration, and deletes the migrations that it replaces."""
