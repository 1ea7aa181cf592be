"""A scheduler whose clock runs faster, by the factor in the environment variable `FAST`."""

from __future__ import annotations

import json
import os
from datetime import datetime, timedelta
from typing import Any

from celery.signals import after_task_publish
from django.utils import timezone

from raftdjango.celery import Scheduler
from tests.support.shop.tasks import note

_fast = json.loads(os.environ["FAST"])
BEGIN = datetime.fromisoformat(_fast["begin"])
SPEED = _fast["speed"]


class FastScheduler(Scheduler):  # type: ignore[misc]
    catch_up = Scheduler.catch_up * SPEED

    def now(self) -> datetime:
        elapsed: timedelta = timezone.now() - BEGIN
        return BEGIN + elapsed * SPEED


@after_task_publish.connect
def write_down(headers: dict[str, Any] | None = None, **kwargs: Any) -> None:
    assert headers is not None
    if "due" in headers:
        note("sent", name=headers["periodic_task_name"], due=headers["due"])
