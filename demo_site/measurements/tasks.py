"""The periodic task that deletes expired data points."""

from __future__ import annotations

from celery import shared_task

from demo_site.measurements.models import Series
from raftdjango.shards import all_shards


@shared_task
def delete_old_points() -> int:
    """Delete the points that are past their retention period and return how many were deleted."""
    total = 0
    for database in all_shards():
        for series in Series.objects.using(database).exclude(keep_days=None):
            deleted, _ = series.points.filter(series.expiry_condition()).delete()
            total += deleted
    return total
