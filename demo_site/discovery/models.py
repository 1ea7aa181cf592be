"""The model for registered service instances."""

from __future__ import annotations

from django.core.validators import MaxValueValidator, MinValueValidator, RegexValidator
from django.db import models

# Changing this validator or its message requires a new migration.
validate_dns_label = RegexValidator(
    r"\A[a-z0-9]([a-z0-9-]*[a-z0-9])?\Z", "Use a-z and 0-9, with hyphens only between them."
)


class Instance(models.Model):
    """A running instance of a service. Its registration lapses at `expires_at` unless renewed."""

    service = models.CharField(max_length=62, validators=[validate_dns_label])
    name = models.CharField(max_length=63, validators=[validate_dns_label])
    address = models.GenericIPAddressField(protocol="IPv4")
    port = models.IntegerField(validators=[MinValueValidator(1), MaxValueValidator(65535)])
    expires_at = models.DateTimeField(db_index=True, editable=False)

    class Meta:
        ordering = ["service", "name"]
        constraints = [models.UniqueConstraint(fields=["service", "name"], name="instance_once")]

    def __str__(self) -> str:
        return f"{self.name}.{self.service}"
