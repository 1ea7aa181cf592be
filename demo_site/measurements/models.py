"""Models for time series and their data points.

This application is sharded (see the settings). The name of a series is its shard key.
"""

from __future__ import annotations

from datetime import timedelta

from django.core.validators import MaxValueValidator, MinValueValidator
from django.db import models
from django.utils import timezone


class Series(models.Model):
    """A named series of data points, such as temperature readings.

    Points are retained for `keep_days` days, or indefinitely if `keep_days` is None.
    """

    name = models.SlugField(max_length=100, unique=True)
    keep_days = models.IntegerField(
        null=True, validators=[MinValueValidator(1), MaxValueValidator(36500)]
    )
    points: models.Manager[Point]

    def __str__(self) -> str:
        return self.name

    def expiry_condition(self) -> models.Q:
        """Return a filter that matches the points older than the series' retention period."""
        if self.keep_days is None:
            return models.Q(pk__in=[])
        return models.Q(time__lt=timezone.now() - timedelta(days=self.keep_days))


class Point(models.Model):
    """A data point. It represents a measurement if it has a value, and an event otherwise."""

    series = models.ForeignKey(Series, models.CASCADE, related_name="points", db_index=False)
    batch = models.SlugField(max_length=100, db_index=False)
    time = models.DateTimeField()
    value = models.FloatField(null=True)
    properties = models.JSONField(default=dict)

    class Meta:
        indexes = [
            models.Index(fields=["series", "time"]),
            models.Index(fields=["series", "batch"]),
        ]

    def __str__(self) -> str:
        return f"{self.value} at {self.time}"
