"""`manage.py work` runs this node's Celery scheduler and worker for the demo.

They share a single process to reduce the demo's resource usage. A real site would run
`celery -A demo_site worker` and `celery -A demo_site beat` as separate processes.
"""

from __future__ import annotations

from typing import Any

from celery.beat import EmbeddedService
from django.core.management.base import BaseCommand

from demo_site.celery import app
from demo_site.layout import demo_directory
from demo_site.processes import WORKER_FILE, register_process
from raftdjango.conf import get_settings


class Command(BaseCommand):
    """Runs a Celery worker and a scheduler.

    Only one scheduler in the cluster is active at a time. The schedulers on other nodes stay idle.
    """

    help = "Runs a Celery worker and scheduler on the node specified by RAFTDJANGO_NODE_ID."

    def handle(self, **options: Any) -> None:
        node_id = get_settings().node_id
        node_directory = demo_directory() / node_id
        register_process(node_directory, WORKER_FILE)
        scheduler = EmbeddedService(app, thread=True, scheduler_cls=app.conf.beat_scheduler)
        scheduler.start()
        try:
            app.worker_main(["--quiet", "worker", "--pool=solo", "--loglevel=INFO", "-n", node_id])
        finally:
            scheduler.stop()
            (node_directory / WORKER_FILE).unlink(missing_ok=True)
