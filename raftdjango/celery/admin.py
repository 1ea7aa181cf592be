"""Admin pages for the named locks, which show the active scheduler, the outbox and the queues.

django-celery-beat has its own pages for the schedule and its last runs.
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
from django.db.models import Count, Q
from django.template.response import TemplateResponse
from django.utils.translation import gettext_lazy as _
from django.utils.translation import ngettext

from raftdjango.celery.broker import broker_alias, cancelling, queues
from raftdjango.celery.models import Message, QueuedTask
from raftdjango.models import LockPlace
from raftdjango.ops.health.queues import Queue, count_tasks, format_age, queued_tasks, total

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.http import HttpRequest, HttpResponse

logger = logging.getLogger("raftdjango.celery")

CANCEL_TIMEOUT_S = 10.0
"""How long one request goes on cancelling tasks. It must end before the web server's timeout."""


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


class SummaryRow(NamedTuple):
    """A row of the table above the list of tasks: a queue, or a task name within it."""

    counts: Queue
    query: str
    """The query string that lists the row's tasks."""
    is_queue: bool

    @property
    def age(self) -> str:
        """For how long the oldest due task has waited."""
        return format_age(self.counts.age_s) if self.counts.depth else ""


@admin.register(QueuedTask)
class QueuedTaskAdmin(ReadOnlyAdmin):
    """Counts the tasks by queue and name, lists them, and lets an operator cancel them."""

    change_list_template = "admin/raftdjango/queues.html"
    list_display = ("task", "task_id", "queue", "state", "due_at", "error")
    list_filter = ("state",)
    search_fields = ("task_id", "task")
    search_help_text = _("Enter a complete task id or task name.")
    fields = (*list_display, "holder", "deaths", "payload")
    actions = ("cancel", "send_again")
    # Only the order of an index is quick with a million rows.
    ordering = ("state", "queue", "due_at", "pk")
    sortable_by = ()
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER

    def has_module_permission(self, request: HttpRequest) -> bool:
        """Leave the page out of the menu of a project that has another broker."""
        return broker_alias() is not None and super().has_module_permission(request)

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Deny deleting a task that has begun, because that would not stop it."""
        has_begun = obj is not None and obj.state in cancelling.STARTED_STATES
        return not has_begun and super().has_delete_permission(request, obj)

    def get_queryset(self, request: HttpRequest) -> QuerySet[QueuedTask]:
        """Return the tasks in the broker's database, whichever database a router names."""
        return queued_tasks(_queues_alias()).defer("payload").order_by(*self.ordering)

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[QueuedTask], search_term: str
    ) -> tuple[QuerySet[QueuedTask], bool]:
        """Match whole values only, so that the search can use indexes."""
        if term := search_term.strip():
            queryset = queryset.filter(Q(task_id=term) | Q(task=term))
        return queryset, False

    def get_actions(self, request: HttpRequest, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Leave out Django's action to delete, which would load every selected task."""
        actions = super().get_actions(request, *args, **kwargs)
        actions.pop("delete_selected", None)
        return actions

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Add the summary. The template computes it, so an action or a 403 does not pay for it."""
        labels = {"queue": _("queue"), "task": _("name")}
        context = {
            "title": _("Queued tasks"),
            "summary": _summarize,
            "chosen": [(labels[key], request.GET[key]) for key in labels if key in request.GET],
            "dead_lettered": QueuedTask.State.ASIDE.value,
            "may_cancel": self.has_delete_permission(request),
        }
        return super().changelist_view(request, context | (extra_context or {}))

    def delete_model(self, request: HttpRequest, obj: QueuedTask) -> None:
        """Cancel the task."""
        if not cancelling.cancel(current_app, self.get_queryset(request).filter(pk=obj.pk)):
            text = _("The task could not be cancelled, because it has just begun.")
            self.message_user(request, text, messages.WARNING)

    @admin.action(description=_("Cancel"), permissions=["delete"])
    def cancel(self, request: HttpRequest, queryset: QuerySet[QueuedTask]) -> HttpResponse | None:
        """Ask for confirmation, and then cancel the chosen tasks that have not begun."""
        rows = cancelling.cancellable(queryset)
        if not rows.exists():
            text = _("Nothing was cancelled, because the chosen tasks have already begun or ended.")
            self.message_user(request, text, messages.WARNING)
            return None
        if not request.POST.get("confirmed"):
            return self._confirm_cancelling(request, rows)
        deadline = time.monotonic() + CANCEL_TIMEOUT_S
        count = cancelling.cancel(current_app, rows, until=deadline)
        logger.info("The user %s has cancelled %d tasks.", request.user, count)
        done = ngettext("%(count)d task was cancelled.", "%(count)d tasks were cancelled.", count)
        self.message_user(request, done % {"count": count})
        if rows.exists():
            text = _(
                "Some matching tasks remain. Repeat the action, or use the command "
                "celery queues --cancel, which has no time limit."
            )
            self.message_user(request, text, messages.WARNING)
        return None

    def _confirm_cancelling(self, request: HttpRequest, rows: QuerySet[QueuedTask]) -> HttpResponse:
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
        """Return the chosen dead-lettered tasks to their queues."""
        count = queues.send_again(queryset)
        text = ngettext(
            "%(count)d task is back in its queue.",
            "%(count)d tasks are back in their queues.",
            count,
        )
        self.message_user(request, text % {"count": count})


def _summarize() -> list[SummaryRow]:
    rows = []
    for queue, tasks in count_tasks(queued_tasks(_queues_alias())).items():
        rows.append(SummaryRow(total(queue, tasks), urlencode({"queue": queue}), is_queue=True))
        for task in tasks:
            query = urlencode({"queue": queue, "task": task.name})
            rows.append(SummaryRow(task, query, is_queue=False))
    return rows


def _queues_alias() -> str:
    return broker_alias() or router.db_for_write(Message)
