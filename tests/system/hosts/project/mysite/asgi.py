import os

from django.core.asgi import get_asgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")

django_application = get_asgi_application()


async def echo(scope, receive, send):
    """Answer each WebSocket message with its text, the scheme and the visitor's address."""
    await receive()
    await send({"type": "websocket.accept"})
    while (message := await receive())["type"] == "websocket.receive":
        text = f"{message['text']} {scope['scheme']} {scope['client'][0]}"
        await send({"type": "websocket.send", "text": text})


async def application(scope, receive, send):
    handler = echo if scope["type"] == "websocket" else django_application
    await handler(scope, receive, send)
