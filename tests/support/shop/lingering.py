"""Slows down the tasks of a worker that includes this module, so that a kill interrupts some."""

from __future__ import annotations

import time
from typing import Any

from celery.signals import task_prerun

LINGER_S = 0.6


@task_prerun.connect
def linger(**kwargs: Any) -> None:
    time.sleep(LINGER_S)
