"""What the site's visitors, workers and timers do."""

from contextlib import suppress
from datetime import timedelta
from io import StringIO
from unittest import mock
from uuid import uuid4

from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import CommandError, call_command
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, IntervalSchedule, PeriodicTask

from raftdjango.celery import Scheduler
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.conf import get_settings
from raftdjango.ops.autobackup import daily
from raftdjango.ops.backups.manifest import local_cluster_id
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.pending import PendingRestore
from tests.support.shop import app
from tests.support.waiting import wait_until
from tests.system.restores.models import Document

TASK = "tests.support.shop.tasks.tick"


def upload(count, names=()):
    """Add documents, and return their file names. The first documents ask for these names."""
    saved = []
    for number in range(count):
        content = uuid4().hex
        file = ContentFile(content.encode(), names[number] if number < len(names) else content)
        saved.append(Document.objects.create(file=file, content=content).file.name)
    return saved


def delete_files(names):
    for name in names:
        default_storage.delete(name)


def delete_rows(names):
    Document.objects.filter(file__in=names).delete()


def documents():
    """Map each row's file name to whether the file exists. An existing file must be its own."""
    found = {}
    for document in Document.objects.order_by("pk"):
        name = document.file.name
        found[name] = default_storage.exists(name)
        if found[name]:
            with document.file.open() as file:
                assert file.read() == document.content.encode(), f"{name} belongs to another row"
    return found


def queue_task():
    app.send_task(TASK)


def add_due_schedule(is_one_off):
    """Add a daily or a one-off task that became due an hour ago."""
    due = timezone.now() - timedelta(hours=1)
    if is_one_off:
        fields = {"clocked": ClockedSchedule.objects.create(clocked_time=due), "one_off": True}
    else:
        interval = IntervalSchedule.objects.create(every=1, period="days")
        fields = {"interval": interval, "last_run_at": due - timedelta(days=1)}
    return PeriodicTask.objects.create(name=uuid4().hex, task=TASK, **fields).name


def work():
    """Run the scheduler, and take all tasks from the queue as a worker does. Return their ids."""
    scheduler = Scheduler(app=app)

    def has_sent_everything():
        return scheduler.tick() > 0 and not Message.objects.filter(error="").exists()

    try:
        wait_until(has_sent_everything, "an empty outbox")
    finally:
        scheduler.close()
    tasks = QueuedTask.objects.filter(state=QueuedTask.State.READY, task=TASK)
    ids = list(tasks.values_list("task_id", flat=True))
    tasks.delete()
    return ids


def cached(value=None):
    if value is not None:
        cache.set("page", value)
    return cache.get("page")


def back_up(failing_alias=None):
    """Make a daily backup, in which one database may fail."""

    def catch_up(alias, *, timeout_s, original=daily.catch_up_for_backup):
        if alias == failing_alias:
            raise OperationAborted("The disk is full.")
        return original(alias, timeout_s=timeout_s)

    location = daily.open_destination(get_settings().backups)
    with mock.patch.object(daily, "catch_up_for_backup", catch_up), suppress(OperationAborted):
        daily.back_up_site(location, local_cluster_id(), 0, warn=lambda text: None)


def restore_while_working(arguments):
    """Run `raftctl`, let a worker run the tasks while the files are sent, and return the error."""

    def send(self, *callbacks, original=PendingRestore.send):
        work()
        return original(self, *callbacks)

    try:
        with mock.patch.object(PendingRestore, "send", send):
            call_command("raftctl", *arguments, "--timeout=60", stdout=StringIO())
    except CommandError as error:
        return str(error)
