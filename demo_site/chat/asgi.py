"""The ASGI application of the chat."""

from __future__ import annotations

import os

from channels.routing import ProtocolTypeRouter, URLRouter
from channels.security.websocket import AllowedHostsOriginValidator
from django.core.asgi import get_asgi_application
from django.urls import path

from demo_site.chat.consumers import ChatConsumer

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "demo_site.chat.settings")

application = ProtocolTypeRouter(
    {
        "http": get_asgi_application(),
        "websocket": AllowedHostsOriginValidator(
            URLRouter([path("chat/", ChatConsumer.as_asgi())])
        ),
    }
)
