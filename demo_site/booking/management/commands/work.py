"""`manage.py work` runs this node's Celery scheduler and worker for the demo.

Both share one process to keep the demo light. A real site runs `celery -A demo_site worker` and
`celery -A demo_site beat` separately.
"""

from __future__ import annotations

from typing import Any

from celery.beat import EmbeddedService
from django.core.management.base import BaseCommand

from demo_site.celery import app
from demo_site.layout import demo_folder
from demo_site.processes import WORKER_FILE, register_site
from raftdjango.conf import get_settings


class Command(BaseCommand):
    """Runs a worker and a scheduler. The scheduler stays idle while another node's is the active
    one.
    """

    help = "Runs tasks on this node (RAFTDJANGO_NODE_ID says which node)."

    def handle(self, **options: Any) -> None:
        node_id = get_settings().node_id
        node_folder = demo_folder() / node_id
        register_site(node_folder, WORKER_FILE)
        scheduler = EmbeddedService(app, thread=True, scheduler_cls=app.conf.beat_scheduler)
        scheduler.start()
        try:
            app.worker_main(["--quiet", "worker", "--pool=solo", "--loglevel=INFO", "-n", node_id])
        finally:
            scheduler.stop()
            (node_folder / WORKER_FILE).unlink(missing_ok=True)
