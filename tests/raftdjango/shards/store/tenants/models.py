from django.contrib.contenttypes.fields import GenericForeignKey
from django.db import models


class Tenant(models.Model):
    name = models.CharField(max_length=40)
    logo = models.FileField(blank=True)

    class Meta:
        ordering = ["name"]

    def __str__(self) -> str:
        return self.name


class Bookmark(models.Model):
    content_type = models.ForeignKey("contenttypes.ContentType", models.CASCADE)
    object_id = models.BigIntegerField()
    target = GenericForeignKey()

    def __str__(self) -> str:
        return f"bookmark {self.pk}"
