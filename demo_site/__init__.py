"""An example project: a booking site that runs on every node and never sells a seat twice."""

from demo_site.celery import app as celery_app

__all__ = ["celery_app"]
