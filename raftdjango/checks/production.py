"""Says which steps of docs/deployment.md the settings lack."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings as django_settings
from django.core.checks import CheckMessage, Tags, register
from django.core.files.storage import FileSystemStorage
from django.db.models import FileField

from raftdjango.checks.lenient_settings import LenientSettings
from raftdjango.checks.messages import warning
from raftdjango.checks.middleware import position_of
from raftdjango.middleware import ClusterErrorMiddleware, ReadYourWritesMiddleware

if TYPE_CHECKING:
    from collections.abc import Iterator


@register(Tags.compatibility, deploy=True)
def check_production(**kwargs: Any) -> list[CheckMessage]:
    """Warn of what a site in production should have (W051-W055)."""
    return list(_missing(LenientSettings(), list(django_settings.MIDDLEWARE or ())))


def _missing(settings: LenientSettings, middleware: list[str]) -> Iterator[CheckMessage]:
    if not settings.raw.get("ARCHIVE"):
        yield warning(
            "W051",
            "RAFTDJANGO['ARCHIVE'] is not set: after a mistake, or the loss of all disks, the "
            "writes since the last backup are gone.",
            "Name a folder or a storage that outlives the machines. See docs/archive.md.",
        )
    if not settings.raw.get("MONITORING_TOKEN"):
        yield warning(
            "W052",
            "RAFTDJANGO['MONITORING_TOKEN'] is not set: a site that has lost a machine looks well "
            "until it loses the next, unless something watches the cluster.",
            "Set it, and let Prometheus scrape the raftnodes. See docs/monitoring.md. If you watch "
            "manage.py raftctl status --check, silence this check.",
        )
    if position_of(middleware, ClusterErrorMiddleware) is None:
        yield warning(
            "W053",
            "MIDDLEWARE lacks ClusterErrorMiddleware: during an outage, views that write answer "
            "with 500, and clients cannot tell whether to try again.",
            "Add 'raftdjango.middleware.ClusterErrorMiddleware' near its beginning.",
        )
    if len(settings.nodes) == 1:
        return
    if position_of(middleware, ReadYourWritesMiddleware) is None:
        yield warning(
            "W054",
            "MIDDLEWARE lacks ReadYourWritesMiddleware: if another machine serves a user's next "
            "request, it may not show what that user has just saved.",
            "Add 'raftdjango.middleware.ReadYourWritesMiddleware' at its beginning. If each user "
            "stays on one machine, silence this check.",
        )
    if fields := _fields_with_local_files():
        yield warning(
            "W055",
            f"The files of {', '.join(fields)} are kept in a folder, which is not replicated: "
            "only the machine that has received an upload has it.",
            "Use ReplicatedStorage or an object store. See docs/files.md. If all machines share "
            "that folder, silence this check.",
        )


def _fields_with_local_files() -> list[str]:
    def is_local(field: FileField) -> bool:
        try:
            return isinstance(field.storage, FileSystemStorage)
        except Exception:  # This loads the default storage. Its first use will report the error.
            return False

    fields = (field for model in apps.get_models() for field in model._meta.local_fields)
    return [str(each) for each in fields if isinstance(each, FileField) and is_local(each)]
