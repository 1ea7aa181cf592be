"""Choose the web server for the current project, and build its command line."""

from __future__ import annotations

import re
import sys
from importlib.util import find_spec
from pathlib import Path

from django.conf import settings

from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.sizing import AUTO, PROCESSES_MAX

ASGI_MODULE = "raftdjango.web.asgi_server"
WSGI_MODULE = "raftdjango.web.wsgi_server"
WORKER_CLASS = "raftdjango.web.gunicorn_worker.Worker"


def server_command(
    *, port: int | None, workers: int | str, timeout_s: int, directory: Path = Path()
) -> list[str] | None:
    """Return the web server's command line, or None if the required server is not installed.

    If `port` is None, the server inherits a Unix socket from systemd and trusts the proxy's
    headers. Otherwise, it listens on that port of every IPv4 address. `directory` is the server's
    working directory.
    """
    if application := getattr(settings, "ASGI_APPLICATION", None):
        return _uvicorn_command(application, port, workers, timeout_s)
    if application := settings.WSGI_APPLICATION:
        return _gunicorn_command(application, port, workers, timeout_s, directory)
    return None


def _gunicorn_command(
    application: str, port: int | None, workers: int | str, timeout_s: int, directory: Path
) -> list[str] | None:
    if not find_spec("gunicorn"):
        return None
    # With --preload, gunicorn loads the project before it accepts connections.
    options = ["--preload"]
    if workers != AUTO:
        options += ["--workers", str(workers)]
    options += _limit_options(workers)
    if port is None:
        options += ["--worker-class", WORKER_CLASS]
    else:
        options += ["--bind", f"0.0.0.0:{port}", *_keep_alive_options(directory)]
    options += ["--timeout", str(timeout_s), "--graceful-timeout", str(timeout_s)]
    return [sys.executable, "-m", WSGI_MODULE, ":".join(application.rsplit(".", 1)), *options]


def _uvicorn_command(
    application: str, port: int | None, workers: int | str, timeout_s: int
) -> list[str] | None:
    # Without a WebSocket library, uvicorn would start but reject every WebSocket.
    if not find_spec("uvicorn") or not (find_spec("websockets") or find_spec("wsproto")):
        return None
    options = ["--workers", str(workers), *_limit_options(workers)]
    options += ["--timeout", str(timeout_s), "--graceful-timeout", str(timeout_s)]
    if port is not None:
        options += ["--port", str(port)]
    return [sys.executable, "-m", ASGI_MODULE, application, *options]


def _limit_options(workers: int | str) -> list[str]:
    # gunicorn needs the number of workers before it loads the settings.
    maximum = deploy_settings().max_auto_workers
    return ["--max-workers", str(maximum)] if workers == AUTO and maximum != PROCESSES_MAX else []


def _keep_alive_options(directory: Path) -> list[str]:
    """Keep gunicorn from closing an idle connection just as a load balancer reuses it.

    The default worker and our own close each connection with its response. The project's
    configuration may select another worker, such as gthread, which would wait for two seconds.
    A longer wait would delay the stop of some gunicorn releases, so this turns keep-alive off.
    """
    try:
        configuration = (directory / "gunicorn.conf.py").read_bytes()
    except OSError:
        return []
    is_chosen = re.search(rb"(?m)^\s*keepalive\b", configuration)
    return [] if is_chosen else ["--keep-alive", "0"]
