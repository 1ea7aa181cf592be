"""The configuration of gunicorn."""

from typing import Any

wsgi_app = "django.core.wsgi:get_wsgi_application()"
preload_app = True
timeout = 120
control_socket_disable = True


def post_fork(server: Any, worker: Any) -> None:
    """Give each worker its own socket, so that a user always reaches the same warm worker."""
    worker.sockets = [worker.sockets[(worker.age - 1) % len(worker.sockets)]]
