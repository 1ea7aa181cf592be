"""A project with Celery, whose tasks write down that they ran."""

from tests.support.shop.app import app

__all__ = ["app"]
