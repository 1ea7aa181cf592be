"""The HTTP API for registering, renewing and deregistering service instances."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from django.utils import timezone
from rest_framework import exceptions, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, StrictSerializer, validate_data
from demo_site.discovery.models import Instance
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from rest_framework.request import Request


class NamesSerializer(serializers.ModelSerializer[Instance]):
    class Meta:
        model = Instance
        fields = ("service", "name")
        # Skip the uniqueness check, because registering an existing name renews its lease.
        validators = ()


class LeaseSerializer(StrictSerializer, serializers.ModelSerializer[Instance]):
    ttl = serializers.IntegerField(min_value=1, max_value=86400, default=30, write_only=True)

    class Meta:
        model = Instance
        fields = ("address", "port", "ttl", "expires_at")


class RegistrationView(Endpoint):
    """Registers a service instance for the next `ttl` seconds, or deregisters it."""

    def put(self, request: Request, **names: str) -> Response:
        names = validate_data(NamesSerializer, names)
        lease = validate_data(LeaseSerializer, request.data)
        lease["expires_at"] = timezone.now() + timedelta(seconds=lease.pop("ttl"))

        @atomic_retry
        def register() -> tuple[Instance, bool]:
            Instance.objects.filter(expires_at__lte=timezone.now()).delete()
            return Instance.objects.update_or_create(lease, **names)

        instance, created = register()
        return Response(LeaseSerializer(instance).data, status=201 if created else 200)

    def delete(self, request: Request, **names: str) -> Response:
        deleted, _ = Instance.objects.filter(**validate_data(NamesSerializer, names)).delete()
        if not deleted:
            raise exceptions.NotFound("The service instance is not registered.")
        return Response(status=204)
