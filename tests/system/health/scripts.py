"""Causes and fixes of problems, and the readers of the site's health. They run in a `Worker`."""

import io
import os
import socket
import ssl
import sys
import threading
from concurrent.futures import wait
from contextlib import suppress
from datetime import timedelta
from functools import cache
from html import unescape
from types import SimpleNamespace

from celery import Celery
from django.contrib.auth.models import User
from django.core import mail
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from raftdjango.celery.models import QueuedTask
from raftdjango.conf import get_settings
from raftdjango.formats.archive import open_archive
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.ops.alerts import monitor, recorder
from raftdjango.ops.alerts.policy import Schedule
from raftdjango.ops.cron.jobs import Job
from raftdjango.ops.health import overview, proxies
from raftdjango.ops.health.audit_trail import submit
from raftdjango.ops.health.backup_age import BACKUP_AGE_MAX_S, BACKUPS_EXPECTED
from raftdjango.ops.health.services import OVERDUE_S
from raftdjango.ops.parallel import start_threads
from raftdjango.utils.wall_clock import wall_time
from tests.raftdjango.ops.health.certificates import self_signed
from tests.support.waiting import TIMEOUT_S, wait_until

MACHINE = get_settings().data_dir.parent
ARCHIVE = MACHINE.parent / "archive"
SYSTEMCTL = """#!/bin/sh
case "$*" in *-web.service) printf '%s\\n' UnitFileState=enabled ActiveState={state} \\
    NRestarts=0 ActiveEnterTimestampMonotonic=0; esac
"""
app = Celery(broker="raftdjango://")
state = SimpleNamespace(now=0, tls=None, monitor=None, base_backups={})


def raftctl(*arguments):
    output = io.StringIO()
    call_command("raftctl", *arguments, f"--timeout={TIMEOUT_S}", stdout=output)
    return output.getvalue()


def manage(arguments):
    """Run a command like `remote.commands.manage()`, but in this process."""
    output = io.StringIO()
    try:
        call_command(*arguments, stdout=output)
    except CommandError as error:
        return {"status": error.returncode, "stdout": output.getvalue(), "stderr": str(error)}
    return {"status": 0, "stdout": output.getvalue(), "stderr": ""}


@cache
def _operator():
    client = Client()
    client.force_login(User.objects.create_superuser(get_settings().node_id, password="secret"))
    return client


def admin_page():
    return unescape(_operator().get("/admin/raftdjango/cluster/").content.decode())


def start_services():
    """Start stand-ins for systemd and the proxy, and an alert service with a fast clock."""
    os.environ["RAFTDJANGO_SERVICE"] = "health-test-raftnode"
    os.environ["PATH"] = f"{MACHINE}:{os.environ['PATH']}"
    os.environ["SSL_CERT_FILE"] = str(MACHINE / "certificate.pem")
    start_web_server()
    renew_certificate()
    listener = socket.create_server(("127.0.0.1", 0))
    proxies.HTTPS_PORT = listener.getsockname()[1]
    proxies.TIMEOUT_S = TIMEOUT_S
    threading.Thread(target=_serve_tls, args=[listener], daemon=True).start()
    monitor.time = SimpleNamespace(monotonic=lambda: state.now)
    Schedule.may_act = lambda self, wall_time: True
    recorder.start_threads = _finish_threads
    overview.TIMEOUT_S = TIMEOUT_S  # By the fast clock, a slow response would be a long outage.
    state.monitor = monitor.Monitor(log=lambda line: None)


def _finish_threads(function, items):
    """Wait for background checks, which would otherwise time out by the fast clock."""
    futures = start_threads(function, items)
    wait(futures)
    return futures


def _serve_tls(listener):
    while True:
        with listener.accept()[0] as connection, suppress(OSError):
            state.tls.wrap_socket(connection, server_side=True).close()


def emails_after_five_minutes():
    mail.outbox = []
    state.now += 300
    state.monitor.poll()
    return [f"{message.subject}\n{message.body}" for message in mail.outbox]


def _set_web_server(active_state):
    (MACHINE / "systemctl").write_text(SYSTEMCTL.format(state=active_state))
    (MACHINE / "systemctl").chmod(0o755)


def stop_web_server():
    _set_web_server("inactive")


def start_web_server():
    _set_web_server("active")


def leave_task_waiting():
    app.send_task("bill", queue="unattended")
    due_at = timezone.now() - timedelta(seconds=OVERDUE_S + 1)
    QueuedTask.objects.filter(queue="unattended").update(due_at=due_at)


def reject_task():
    app.send_task("bill")
    with app.connection() as connection, connection.SimpleQueue("celery") as queue:
        queue.get(timeout=TIMEOUT_S).reject()


def cancel_tasks():
    for key in QueuedTask.objects.values_list("pk", flat=True):
        _operator().post(f"/admin/raftdjango_celery/queuedtask/{key}/delete/", {"post": "yes"})
    assert not QueuedTask.objects.exists()


def fail_job():
    Job("bill", 60, print).run_once(wall_time() - 60, lambda: 3)


def run_job():
    Job("bill", 60, print).run_once(wall_time(), lambda: 0)


def interrupt_job():
    with suppress(SystemExit):
        Job("bill", 60, print).run_once(wall_time() - 7200, sys.exit)


def run_job_again():
    Job("bill", 60, lambda warning: None).run_once(wall_time() - 3600, lambda: 0)


def miss_backup():
    since = wall_time() - BACKUP_AGE_MAX_S - 1
    submit("default", new_event(BACKUPS_EXPECTED, "n2", "", key=BACKUPS_EXPECTED, at=since))


def back_up():
    raftctl("autobackup", "--force")


def rehearse_with_corrupt_archive():
    def base_backups():
        timelines = open_archive("default", ARCHIVE).timelines()
        return [ARCHIVE / base.name for timeline in timelines for base in timeline.bases]

    for path in wait_until(base_backups, "a base backup"):
        state.base_backups[path] = path.read_bytes()
        path.write_bytes(b"corrupt")
    with suppress(CommandError):
        raftctl("autobackup", "--rehearse")


def rehearse_with_repaired_archive():
    for path, content in state.base_backups.items():
        path.write_bytes(content)
    raftctl("autobackup", "--rehearse")


def _install_certificate(days_left):
    (MACHINE / "certificate.pem").write_bytes(self_signed(days_left=days_left))
    state.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    state.tls.load_cert_chain(MACHINE / "certificate.pem")


def expire_certificate():
    _install_certificate(days_left=-1)


def renew_certificate():
    _install_certificate(days_left=60)
