"""Benchmarks of the cache, the Celery broker and the channel layer."""
