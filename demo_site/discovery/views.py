"""The HTTP API by which an instance of a service registers, renews and leaves."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from django.utils import timezone
from rest_framework import exceptions, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, Strict, validated
from demo_site.discovery.models import Instance
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from rest_framework.request import Request


class Names(serializers.ModelSerializer[Instance]):
    class Meta:
        model = Instance
        fields = ("service", "name")
        validators = ()  # A name that is registered already is renewed.


class Lease(Strict, serializers.ModelSerializer[Instance]):
    ttl = serializers.IntegerField(min_value=1, max_value=86400, default=30, write_only=True)

    class Meta:
        model = Instance
        fields = ("address", "port", "ttl", "expires_at")


class Registration(Endpoint):
    """Registers an instance for `ttl` seconds from now, or removes it."""

    def put(self, request: Request, **names: str) -> Response:
        names, lease = validated(Names, names), validated(Lease, request.data)
        lease["expires_at"] = timezone.now() + timedelta(seconds=lease.pop("ttl"))

        @atomic_retry
        def register() -> tuple[Instance, bool]:
            Instance.objects.filter(expires_at__lte=timezone.now()).delete()
            return Instance.objects.update_or_create(lease, **names)

        instance, is_new = register()
        return Response(Lease(instance).data, status=201 if is_new else 200)

    def delete(self, request: Request, **names: str) -> Response:
        deleted, _ = Instance.objects.filter(**validated(Names, names)).delete()
        if not deleted:
            raise exceptions.NotFound("No such instance.")
        return Response(status=204)
