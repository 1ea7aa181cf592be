"""The web servers that `site.py` starts in each application process."""

import socket
import threading

import uvicorn
from django.core.asgi import get_asgi_application
from django.core.servers.basehttp import ThreadedWSGIServer, WSGIRequestHandler
from django.core.wsgi import get_wsgi_application


def serve():
    """Start a WSGI server and an ASGI server in this process, and return their ports."""
    wsgi = ThreadedWSGIServer(("127.0.0.1", 0), WSGIRequestHandler)
    wsgi.set_app(get_wsgi_application())
    listener = socket.create_server(("127.0.0.1", 0))
    asgi = uvicorn.Server(uvicorn.Config(get_asgi_application(), lifespan="off", log_config=None))
    threading.Thread(target=wsgi.serve_forever, daemon=True).start()
    threading.Thread(target=asgi.run, args=[[listener]], daemon=True).start()
    return {"wsgi": wsgi.server_port, "asgi": listener.getsockname()[1]}
