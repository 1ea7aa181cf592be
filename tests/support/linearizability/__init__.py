"""Checks whether a history of concurrent operations is linearizable."""
