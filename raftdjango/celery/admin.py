"""Admin pages for named locks, the outbox and the broker's queues.

The page for named locks shows which scheduler is active. django-celery-beat provides its own pages
for the schedule and for the last run of each periodic task.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlencode

from celery import current_app
from django.contrib import admin, messages
from django.contrib.admin import helpers
from django.db import router
from django.db.models import Count, Exists, OuterRef, Q
from django.template.response import TemplateResponse
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext

from raftdjango.celery.broker import broker_alias, cancelling, queues
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.models import LockPlace
from raftdjango.ops.health.queues import Queue, count_tasks, queued_tasks, sum_counts
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.http import HttpRequest, HttpResponse

logger = logging.getLogger("raftdjango.celery")

CANCEL_TIMEOUT_S = 10.0
"""Time limit for cancelling tasks in one request. Must be less than the web server's timeout."""


class ReadOnlyAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """Base class for models whose rows are added and changed only by raftdjango, not by users."""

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
        """Return the queue slots, annotated with `is_first` for `holds_lock()`."""
        earlier_slots = LockPlace.objects.filter(lock=OuterRef("lock"), token__lt=OuterRef("token"))
        slots: QuerySet[LockPlace] = super().get_queryset(request)
        return slots.annotate(is_first=~Exists(earlier_slots))

    @admin.display(description=_("holds the lock"), boolean=True)
    def holds_lock(self, slot: Any) -> bool:
        """Return whether the slot is first in its lock's queue."""
        return bool(slot.is_first)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Deny deletion, since a lock expires automatically when its holder dies."""
        return False


@admin.register(Message)
class MessageAdmin(ReadOnlyAdmin):
    """Lists the unsent tasks in the outbox. Deleting a row cancels the task."""

    list_display = ("task", "task_id", "written_at", "error")
    list_filter = ("task",)
    actions = ("send_again",)

    # Retrying requires the same permission as cancelling, because the model has no change
    # permission.
    @admin.action(description=_("Send again"), permissions=["delete"])
    def send_again(self, request: HttpRequest, queryset: QuerySet[Message]) -> None:
        """Clear the errors of the selected tasks so that the scheduler retries sending them."""
        count = queryset.exclude(error="").update(error="")
        text = ngettext(
            "The scheduler will try to send %(count)d task again.",
            "The scheduler will try to send %(count)d tasks again.",
            count,
        )
        self.message_user(request, text % {"count": count})


class SummaryRow(NamedTuple):
    """A row of the summary table, with the counts for a queue or for one task name in a queue."""

    counts: Queue
    query: str
    """Query string that filters the change list to the tasks counted in this row."""
    is_queue: bool

    @property
    def age(self) -> str:
        """The formatted waiting time of the oldest due task, or "" if no task is due."""
        return format_duration(self.counts.age_s) if self.counts.depth else ""


@admin.register(QueuedTask)
class QueuedTaskAdmin(ReadOnlyAdmin):
    """Lists queued tasks, summarizes them by queue and name, and lets operators cancel them."""

    change_list_template = "admin/raftdjango/queues.html"
    list_display = ("task", "task_id", "queue", "state", "due_at", "error")
    list_filter = ("state",)
    search_fields = ("task_id", "task")
    search_help_text = _("Enter an exact task ID or task name.")
    fields = (*list_display, "holder", "deaths", "payload")
    actions = ("cancel", "send_again")
    # Users cannot change the ordering, because sorting a large table without an index is slow.
    ordering = ("state", "queue", "due_at", "pk")
    sortable_by = ()
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER

    def has_module_permission(self, request: HttpRequest) -> bool:
        """Hide the page from the admin index if the project uses a different broker."""
        return broker_alias() is not None and super().has_module_permission(request)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Deny deletion of a started task, because deleting the row would not stop the task."""
        has_started = obj is not None and obj.state in cancelling.STARTED_STATES
        return not has_started and super().has_delete_permission(request, obj)

    def get_queryset(self, request: HttpRequest) -> QuerySet[QueuedTask]:
        """Return the tasks from the broker's database, regardless of the database routers."""
        return queued_tasks(_queues_alias()).defer("payload").order_by(*self.ordering)

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[QueuedTask], search_term: str
    ) -> tuple[QuerySet[QueuedTask], bool]:
        """Search for exact matches only, so that the query can use an index."""
        if term := search_term.strip():
            queryset = queryset.filter(Q(task_id=term) | Q(task=term))
        return queryset, False

    def get_actions(self, request: HttpRequest, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Remove Django's delete action, which would load every selected task into memory."""
        actions = super().get_actions(request, *args, **kwargs)
        actions.pop("delete_selected", None)
        return actions

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Add the summary table to the change list.

        The summary is passed as a callable so that it is computed only if the template is
        rendered, and not for an action or a 403 response.
        """
        labels = {"queue": _("queue"), "task": _("name")}
        context = {
            "title": _("Queued tasks"),
            "summary": _summarize,
            "active_filters": [
                (labels[key], request.GET[key]) for key in labels if key in request.GET
            ],
            "dead_lettered": QueuedTask.State.ASIDE.value,
            "may_cancel": self.has_delete_permission(request),
        }
        return super().changelist_view(request, context | (extra_context or {}))

    def delete_model(self, request: HttpRequest, obj: QueuedTask) -> None:
        """Cancel the task."""
        if not cancelling.cancel(current_app, self.get_queryset(request).filter(pk=obj.pk)):
            text = _("The task could not be cancelled, because it has just started.")
            self.message_user(request, text, messages.WARNING)

    @admin.action(description=_("Cancel"), permissions=["delete"])
    def cancel(self, request: HttpRequest, queryset: QuerySet[QueuedTask]) -> HttpResponse | None:
        """Ask for confirmation, and then cancel the selected tasks that have not started."""
        rows = cancelling.cancellable(queryset)
        if not rows.exists():
            text = _("Nothing was cancelled. The selected tasks have already started or finished.")
            self.message_user(request, text, messages.WARNING)
            return None
        if not request.POST.get("confirmed"):
            return self._render_cancel_confirmation(request, rows)
        deadline = time.monotonic() + CANCEL_TIMEOUT_S
        count = cancelling.cancel(current_app, rows, deadline=deadline)
        logger.info("User %s cancelled %d task(s).", request.user, count)
        summary = ngettext(
            "%(count)d task was cancelled.", "%(count)d tasks were cancelled.", count
        )
        self.message_user(request, summary % {"count": count})
        if rows.exists():
            text = _(
                "Some of the selected tasks have not been cancelled yet. Repeat the action, or run "
                "“celery queues --cancel”, which has no time limit."
            )
            self.message_user(request, text, messages.WARNING)
        return None

    def _render_cancel_confirmation(
        self, request: HttpRequest, rows: QuerySet[QueuedTask]
    ) -> HttpResponse:
        context = {
            **self.admin_site.each_context(request),
            "title": _("Cancel tasks"),
            "opts": self.opts,
            "counts": rows.order_by("task").values_list("task").annotate(Count("pk")),
            "selected": request.POST.getlist(helpers.ACTION_CHECKBOX_NAME),
            "select_across": request.POST.get("select_across", "0"),
        }
        request.current_app = self.admin_site.name
        return TemplateResponse(request, "admin/raftdjango/cancel_tasks.html", context)

    @admin.action(description=_("Send again"), permissions=["delete"])
    def send_again(self, request: HttpRequest, queryset: QuerySet[QueuedTask]) -> None:
        """Move the selected dead-lettered tasks back to their queues."""
        count = queues.send_again(queryset)
        text = ngettext(
            "%(count)d task was returned to its queue.",
            "%(count)d tasks were returned to their queues.",
            count,
        )
        self.message_user(request, text % {"count": count})


def _summarize() -> list[SummaryRow]:
    rows = []
    for queue, tasks in count_tasks(queued_tasks(_queues_alias())).items():
        rows.append(
            SummaryRow(sum_counts(queue, tasks), urlencode({"queue": queue}), is_queue=True)
        )
        for task in tasks:
            query = urlencode({"queue": queue, "task": task.name})
            rows.append(SummaryRow(task, query, is_queue=False))
    return rows


def _queues_alias() -> str:
    return broker_alias() or router.db_for_write(Message)
