"""Admin pages for the named locks, which show the active scheduler, the outbox and the queues.

django-celery-beat has its own pages for the schedule and its last runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.db import router
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext

from raftdjango.celery.broker import broker_alias, queues
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.models import LockPlace
from raftdjango.ops.queues import count_queues

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.http import HttpRequest, HttpResponse


class ReadOnlyAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """An admin page on which no user may add or change rows: only raftdjango writes them."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False


@admin.register(LockPlace)
class LockPlaceAdmin(ReadOnlyAdmin):
    """Lists the processes that hold or wait for a lock, such as the schedulers."""

    list_display = ("lock", "holder", "token", "holds_lock")
    ordering = ("lock", "token")

    def get_queryset(self, request: HttpRequest) -> QuerySet[LockPlace]:
        """Return the places, and remember the lowest token of each lock for `holds_lock`."""
        places = super().get_queryset(request)
        self._lowest_tokens = dict(places.order_by("-token").values_list("lock", "token"))
        return places

    @admin.display(description=_("has the lock"), boolean=True)
    def holds_lock(self, place: LockPlace) -> bool:
        """Return whether this place is the first in its lock's queue."""
        return self._lowest_tokens.get(place.lock_id) == place.token

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Deny deletion: the lock of a dead process expires by itself."""
        return False


@admin.register(Message)
class MessageAdmin(ReadOnlyAdmin):
    """Lists the tasks that are committed but not sent yet. Deleting one cancels it."""

    list_display = ("task", "task_id", "written_at", "error")
    list_filter = ("task",)
    actions = ("send_again",)

    # The model has no permission to change, and whoever may cancel a task may also retry it.
    @admin.action(description=_("Send again"), permissions=["delete"])
    def send_again(self, request: HttpRequest, queryset: QuerySet[Message]) -> None:
        """Clear the errors of the chosen tasks, so that the scheduler tries them again."""
        count = queryset.exclude(error="").update(error="")
        text = ngettext(
            "The scheduler will try %(count)d task again.",
            "The scheduler will try %(count)d tasks again.",
            count,
        )
        self.message_user(request, text % {"count": count})


@admin.register(QueuedTask)
class QueuedTaskAdmin(ReadOnlyAdmin):
    """Shows the numbers of each queue, and lists the tasks that were put aside."""

    change_list_template = "admin/raftdjango/queues.html"
    list_display = ("task", "task_id", "queue", "due_at", "error")
    fields = (*list_display, "deaths", "payload")
    actions = ("send_again",)
    # Only the order of an index is quick with a million rows.
    ordering = ("queue", "due_at", "pk")
    sortable_by = ()
    show_full_result_count = False

    def has_module_permission(self, request: HttpRequest) -> bool:
        """Leave the page out of the menu of a project that has another broker."""
        return broker_alias() is not None and super().has_module_permission(request)

    def get_queryset(self, request: HttpRequest) -> QuerySet[QueuedTask]:
        """Return the tasks that were put aside. The others change faster than a page is read."""
        rows = QueuedTask.objects.using(_queues_alias())
        return rows.filter(state=QueuedTask.State.ASIDE).defer("payload").order_by(*self.ordering)

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Add the queues. The template counts them, so an action or a refusal costs nothing."""
        context = {"title": _("Queued tasks"), "queues": lambda: count_queues(_queues_alias())}
        return super().changelist_view(request, context | (extra_context or {}))

    def delete_model(self, request: HttpRequest, obj: QueuedTask) -> None:
        """Delete from the broker's database, whichever a router names."""
        self.get_queryset(request).filter(pk=obj.pk).delete()

    @admin.action(description=_("Send again"), permissions=["delete"])
    def send_again(self, request: HttpRequest, queryset: QuerySet[QueuedTask]) -> None:
        """Return the chosen tasks to their queues."""
        count = queues.send_again(queryset)
        text = ngettext(
            "%(count)d task is back in its queue.",
            "%(count)d tasks are back in their queues.",
            count,
        )
        self.message_user(request, text % {"count": count})


def _queues_alias() -> str:
    return broker_alias() or router.db_for_write(Message)
