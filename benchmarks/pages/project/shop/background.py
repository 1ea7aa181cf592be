"""The tasks of the `background` benchmark."""

import time
from pathlib import Path

from shop.celery import app
from shop.models import Product


@app.task(acks_late=True, ignore_result=True)
def work(times_file: str, *, reads: bool) -> None:
    if reads:
        Product.objects.get(pk=1)
    with Path(times_file).open("a") as file:
        file.write(f"{time.monotonic()}\n")  # All processes of a computer share this clock.


def send_tasks(times_file: str, task: str, seconds: float) -> int:
    """Send tasks one after another, at least once, and return their number."""
    deadline = time.monotonic() + seconds
    count = 0
    while not count or time.monotonic() < deadline:
        work.delay(times_file, reads=task == "reading")
        count += 1
    return count


def count_workers(expected: int) -> int:
    return len(app.control.ping(limit=expected, timeout=5))
