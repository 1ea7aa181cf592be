"""`manage.py serve` runs this node's website for the demo.

The server uses one thread per connection, serves static files and stops on SIGTERM. A real site
would use a production WSGI server instead, without any changes to its code. To keep the number of
processes low, this process also runs the DNS responder for the service discovery example.
"""

from __future__ import annotations

import logging
import signal
import threading
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.core.wsgi import get_wsgi_application

from demo_site.booking.machines import is_this_machine_down
from demo_site.discovery import responder
from demo_site.layout import current_layout, demo_directory
from demo_site.processes import SITE_FILE, register_process
from demo_site.web_server import Handler, Server, StaticFiles
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.exceptions import ReplicationError

logger = logging.getLogger("demo_site.serve")

CATCH_UP_TIMEOUT_S = 30


class Command(BaseCommand):
    """Serves this node's site on the loopback interface only."""

    help = "Serves the website of the node specified by RAFTDJANGO_NODE_ID."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--port",
            type=int,
            help="Serve the website on this port instead of the default, and don't serve DNS.",
        )

    def handle(self, *, port: int | None, **options: Any) -> None:
        """Serve requests until SIGTERM or SIGINT is received."""
        node_id = get_settings().node_id
        try:
            if not port:
                port = current_layout().dns_port(node_id)
                responder.start(("127.0.0.1", port))
                port = current_layout().site_port(node_id)
            server = Server(("127.0.0.1", port), Handler)
        except OSError as error:
            raise CommandError(f"Could not listen on port {port}: {error.strerror}.") from None
        node_directory = demo_directory() / node_id
        register_process(node_directory)
        server.set_app(StaticFiles(get_wsgi_application()))
        if not is_this_machine_down():
            catch_up()

        def stop(signum: int, frame: Any) -> None:
            # Call shutdown() from another thread to avoid a deadlock. It waits for serve_forever(),
            # which runs in the same thread as this signal handler.
            threading.Thread(target=server.shutdown, daemon=True).start()

        signal.signal(signal.SIGTERM, stop)
        signal.signal(signal.SIGINT, stop)
        logger.info("Serving the website of node %s at http://127.0.0.1:%d/", node_id, port)
        server.serve_forever(poll_interval=0.2)
        server.server_close()
        (node_directory / SITE_FILE).unlink(missing_ok=True)


def catch_up() -> None:
    """Wait until this node has applied all committed writes, because public pages don't wait."""
    for alias in replicated_aliases():
        client = SocketClient(alias)
        try:
            client.refresh(timeout_s=CATCH_UP_TIMEOUT_S)
        except ReplicationError as error:
            logger.warning(
                "This node could not catch up with the cluster and may serve stale data: %s", error
            )
        finally:
            client.close()
