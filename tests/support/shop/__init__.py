"""A Celery project whose tasks record their runs."""

from tests.support.shop.app import app

__all__ = ["app"]
