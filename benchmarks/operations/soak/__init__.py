"""A long run of mixed operations, which shows whether memory use reaches a plateau."""
