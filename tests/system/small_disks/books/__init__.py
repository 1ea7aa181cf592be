"""A project with one large table, for the tests of writes that may not fit on a disk."""
