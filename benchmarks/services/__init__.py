"""Benchmarks of the cache, the Celery broker, the channel layer and the file storage."""
