"""Runs one kind of application process, and prints the names of its modules as the last line."""

from __future__ import annotations

import json
import os
import sys

import django
from django.core.management import execute_from_command_line


def report(modules):
    # A Celery worker redirects `sys.stdout` to its log.
    sys.__stdout__.write(f"\n{json.dumps(sorted(modules))}\n")
    sys.__stdout__.flush()


def manage(*arguments):
    execute_from_command_line(["manage.py", *arguments])
    report(sys.modules)


def web():
    from django.core.wsgi import get_wsgi_application
    from django.test import Client

    get_wsgi_application()
    from django.contrib.auth.models import User

    client = Client()
    client.force_login(User.objects.create_superuser(f"operator-{os.getpid()}"))
    assert b"/admin/raftdjango/cluster/" in client.get("/admin/").content
    modules = list(sys.modules)
    assert b"The cluster runs on one machine" in client.get("/admin/raftdjango/cluster/").content
    report(modules)


def worker():
    from celery.signals import worker_ready

    from tests.support.shop.app import app

    @worker_ready.connect(weak=False)
    def report_and_exit(**kwargs):
        report(list(sys.modules))
        os._exit(0)

    app.worker_main(["worker", "--pool=solo", "--without-mingle", "--without-gossip"])


def bare_worker():
    """Run a worker whose broker is not raftdjango's."""
    from celery import Celery
    from celery.signals import worker_ready

    @worker_ready.connect(weak=False)
    def report_and_exit(**kwargs):
        from tests.support.project.models import Account

        Account.objects.create(name="worker")
        report(sys.modules)
        os._exit(0)

    app = Celery(broker="memory://")
    app.worker_main(["worker", "--pool=solo", "--without-mingle", "--without-gossip"])


def setup():
    django.setup()
    report(sys.modules)


def first_commit():
    """Report only the modules that are imported while the first transaction is open."""
    django.setup()
    from django.db import transaction

    from raftdjango.transaction import transaction_mode
    from tests.support.project.models import Account

    django.db.connection.ensure_connection()
    before = set(sys.modules)
    with transaction_mode("IMMEDIATE"), transaction.atomic():
        account = Account.objects.create(name="first")
        account.note_set.create(text="a note")
        Account.objects.select_for_update().get(pk=account.pk)
        Account.objects.update(balance=1)
        account.delete()
    report(sys.modules.keys() - before)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
