"""A site with one-time codes, throttles and public pages, for `test_partition.py`."""
