"""Which scheduler is active, which processes wait for locks, and what is not sent yet.

The schedule and its last runs have pages of django-celery-beat's own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.utils.translation import gettext_lazy as _

from raftdjango.celery.models import Message
from raftdjango.models import LockPlace

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.http import HttpRequest


class Watched(admin.ModelAdmin):  # type: ignore[type-arg]
    """Nothing here is added or changed by hand."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        """No user has this permission: the product writes these rows."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """No user has this permission: the product writes these rows."""
        return False


@admin.register(LockPlace)
class LockPlaceAdmin(Watched):
    """Holders of locks, the active scheduler among them, and the processes that wait."""

    list_display = ("lock", "holder", "token", "has_it")
    ordering = ("lock", "token")

    def get_queryset(self, request: HttpRequest) -> QuerySet[LockPlace]:
        """Also remember which process is first in each line."""
        places = super().get_queryset(request)
        self._first = dict(places.order_by("-token").values_list("lock", "token"))
        return places

    @admin.display(description=_("has the lock"), boolean=True)
    def has_it(self, place: LockPlace) -> bool:
        """Whether it is first in the line."""
        return self._first.get(place.lock_id) == place.token

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Locks end by themselves."""
        return False


@admin.register(Message)
class MessageAdmin(Watched):
    """Tasks that are committed and not sent.  To delete one is to cancel it."""

    list_display = ("task", "task_id", "written_at", "error")
    list_filter = ("task",)
