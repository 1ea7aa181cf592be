"""The worker of the generated units sizes its pool, and saves memory."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.extended

APP = """
import gc, json, os, sys
from celery import Celery, signals
from raftdjango.fileio.sizing import MachineSize

MachineSize.task_processes = 37
app = Celery(broker="memory://", fixups=[])
app.config_from_object({settings}, namespace="CELERY")
frozen_at_start = gc.get_freeze_count()

@signals.worker_init.connect
def report(sender, **kwargs):
    state = dict(
        processes=sender.concurrency,
        is_frozen=gc.get_freeze_count() > frozen_at_start,
        has_shell="click_repl" in sys.modules,
    )
    os.write(1, json.dumps(state).encode())
    os._exit(0)
"""


@pytest.mark.parametrize(
    ("celery_settings", "options", "processes"),
    [({}, [], 37), ({"CELERY_WORKER_CONCURRENCY": 5}, [], 5), ({}, ["--concurrency=7"], 7)],
)
def test_pool_fits_the_machine_unless_its_size_is_set(
    tmp_path, celery_settings, options, processes
):
    (tmp_path / "tasks.py").write_text(APP.format(settings=celery_settings))
    command = [sys.executable, "-m", "raftdjango.celery.service", "-A", "tasks", "worker", *options]
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": ""}
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=TIMEOUT_S)
    assert json.loads(output) == {"processes": processes, "is_frozen": True, "has_shell": False}
