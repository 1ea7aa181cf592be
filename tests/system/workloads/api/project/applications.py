"""The project's WSGI and ASGI applications."""

from importlib import import_module

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application

wsgi = get_wsgi_application()
asgi = get_asgi_application()
import_module(settings.ROOT_URLCONF)
