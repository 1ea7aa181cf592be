"""An example project: a replicated booking site that never sells the same seat twice."""

from demo_site.celery import app as celery_app

__all__ = ["celery_app"]
