"""The values that the tests change from one release to the next."""

VERSION = 1
UNITS_PER_EURO = 1
