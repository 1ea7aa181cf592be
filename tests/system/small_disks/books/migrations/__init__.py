"""The tests supply the migrations. See `scripts.migrate()`."""
