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
from raftdjango.utils import sizing

sizing.memory.total_memory = lambda: 2**40
sizing._usable_cores = lambda: 13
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
    [({}, [], 13), ({"CELERY_WORKER_CONCURRENCY": 5}, [], 5), ({}, ["--concurrency=7"], 7)],
)
def test_pool_fits_the_machine_unless_its_size_is_set(
    tmp_path, celery_settings, options, processes
):
    state = start_worker(tmp_path, celery_settings, options)
    assert state == {"processes": processes, "is_frozen": True, "has_shell": False}


def test_pool_stays_within_the_sites_maximum(tmp_path):
    (tmp_path / "small.py").write_text('RAFTDJANGO = {"DEPLOY": {"MAX_AUTO_WORKERS": 2}}')
    assert start_worker(tmp_path, {}, [], django_settings="small")["processes"] == 2


def start_worker(directory, celery_settings, options, django_settings=""):
    (directory / "tasks.py").write_text(APP.format(settings=celery_settings))
    command = [sys.executable, "-m", "raftdjango.celery.service", "-A", "tasks", "worker", *options]
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": django_settings}
    output = subprocess.check_output(command, cwd=directory, env=environment, timeout=TIMEOUT_S)
    return json.loads(output)
