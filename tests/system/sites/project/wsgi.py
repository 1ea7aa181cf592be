"""The WSGI application, which gunicorn loads before it forks its workers."""

from __future__ import annotations

import gc

from django.core.wsgi import get_wsgi_application
from django.urls import reverse

application = get_wsgi_application()
reverse("admin:index")  # This imports all views once, instead of once in each worker.
gc.freeze()
