"""A release in which one squashed migration replaces all earlier migrations."""
