"""A fixture for a Celery app that uses the database as its broker and has one task, `echo`."""

from __future__ import annotations

import pytest
from celery import Celery, current_app


@pytest.fixture
def app():
    before = current_app._get_current_object()
    with Celery("broker", broker="raftdjango://", fixups=[]) as app:

        @app.task(name="echo", shared=False)
        def task(value=None):
            return value

        yield app
    before.set_current()
