"""The HTTP API of series: make one, put batches of points in, and get counts and means out."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.db.models import Avg, Count
from django.db.models.fields.json import KeyTextTransform
from django.db.models.functions import Trunc
from django.utils import timezone
from rest_framework import exceptions, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, Strict, validated
from demo_site.measurements.models import Point, Series
from raftdjango.consistency import linearizable
from raftdjango.shards import UnknownShardKey, current_shard, shard

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rest_framework.request import Request


def property_name(**options: Any) -> serializers.Field[Any, Any, Any, Any]:
    # Django would take a number for a place in a list.
    message = "A property's name has a-z, 0-9 and _, and begins with a letter."
    pattern = r"\A[a-z][a-z0-9_]*\Z"
    return serializers.RegexField(pattern, error_messages={"invalid": message}, **options)


class Names(serializers.Serializer[Any]):
    name = serializers.SlugField(max_length=100)
    batch = serializers.SlugField(max_length=100, required=False)


class Retention(Strict, serializers.ModelSerializer[Series]):
    class Meta:
        model = Series
        fields = ("keep_days",)
        extra_kwargs = {"keep_days": {"required": True}}


class Number(serializers.FloatField):
    def to_internal_value(self, data: Any) -> float:
        if isinstance(data, bool):  # Its base would take true for 1.
            self.fail("invalid")
        return super().to_internal_value(data)


class NewPoint(Strict):
    time = serializers.DateTimeField(default=timezone.now)
    value = Number(default=None, allow_null=True)
    properties = serializers.DictField(child=serializers.CharField(max_length=200), default=dict)

    def validate_value(self, value: float | None) -> float | None:
        if value is not None and not abs(value) <= 1e100:  # Unlike `>`, this also refuses NaN.
            raise serializers.ValidationError("A value is a number from -1e100 to 1e100.")
        return value

    def validate_properties(self, properties: dict[str, str]) -> dict[str, str]:
        return {property_name().run_validation(name): text for name, text in properties.items()}


class Question(serializers.Serializer[Any]):
    by = property_name(required=False)
    every = serializers.ChoiceField(["minute", "hour", "day", "month", "year"], required=False)
    since = serializers.DateTimeField(source="time__gte", required=False)
    until = serializers.DateTimeField(source="time__lt", required=False)


@contextmanager
def inside(name: str) -> Iterator[Series]:
    """Choose the shard of an existing series. A mistyped name records no key."""
    try:
        with shard(name, create=False) as database:
            with linearizable(database):  # Another machine may have made it a moment ago.
                series = Series.objects.get(name=name)
            yield series
    except (UnknownShardKey, Series.DoesNotExist):
        raise exceptions.NotFound(f"No such series. Make it with PUT /series/{name}.") from None


class SeriesView(Endpoint):
    """Makes a series or changes its retention, and summarizes its points."""

    parameters = {"GET": list(Question().fields)}

    def put(self, request: Request, **names: str) -> Response:
        name, retention = validated(Names, names)["name"], validated(Retention, request.data)
        with shard(name) as database:
            _, is_new = Series.objects.update_or_create(retention, name=name)
        return Response({**retention, "shard": database}, status=201 if is_new else 200)

    def get(self, request: Request, **names: str) -> Response:
        question = validated(Question, request.query_params.dict())
        groups: dict[str, Any] = {}
        if every := question.pop("every", None):
            groups["start"] = Trunc("time", every)
        if by := question.pop("by", None):
            groups["property"] = KeyTextTransform(by, "properties")
        figures = {"count": Count("*"), "mean": Avg("value")}
        with inside(validated(Names, names)["name"]) as series:
            points = series.points.filter(~series.too_old(), **question)
            if not groups:
                return Response([points.aggregate(**figures)])
            return Response(list(points.values(**groups).annotate(**figures).order_by(*groups)))


class BatchView(Endpoint):
    """Stores a batch of points. It replaces one of the same name, so it is safe to send again."""

    def put(self, request: Request, **names: str) -> Response:
        names = validated(Names, names)
        points = NewPoint.many_init(max_length=10_000).run_validation(request.data)
        with inside(names["name"]) as series, transaction.atomic(using=current_shard()):
            series.points.filter(batch=names["batch"]).delete()
            Point.objects.bulk_create(
                Point(series=series, batch=names["batch"], **point) for point in points
            )
        return Response({"points": len(points)})
