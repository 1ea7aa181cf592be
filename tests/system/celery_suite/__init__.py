"""Celery's own integration tests, with Redis and with the cluster as the broker."""
