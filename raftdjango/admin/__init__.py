"""The admin's cluster page: its one URL, its permissions, and the way of an action.

* `context.py` gathers what the page shows, `picture.py` draws the members, and `activity.py` the
  plots and the slow writes.
* `log.py` writes each action into Django's admin log.
* The actions are those operations of `raftdjango.ops.verbs` that declare a button.

`patches/requests.py` keeps the rest of a request for this page from waiting for the cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import admin, messages
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.messages.storage.session import SessionStorage
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import FileResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path
from django.utils.text import Truncator
from django.utils.translation import gettext

from raftdjango.admin.context import offered, page_context
from raftdjango.admin.log import log_action
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.consistency.cluster_page import URL_NAME
from raftdjango.exceptions import ReplicationError
from raftdjango.models import Cluster
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.overview import TIMEOUT_S, get_overview
from raftdjango.ops.status import Unreachable
from raftdjango.ops.verbs import BY_VERB, OPERATIONS
from raftdjango.ops.verbs.operation import Dialog, Outcome

if TYPE_CHECKING:
    from django.http import HttpRequest, HttpResponse
    from django.urls import URLPattern

BUTTONS = {each.verb: each.button for each in OPERATIONS if each.button is not None}
MESSAGE_LENGTH_MAX = 1200
"""Django drops a message that does not fit into its cookie."""


@admin.register(Cluster)
class ClusterAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """The cluster page. Its model has no table: the data comes from the raftnodes."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        """Deny Django's change form. The actions check their permissions with `may`."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        return False

    def get_urls(self) -> list[URLPattern]:
        """Return only the list's URL, because the views of single objects would query a table."""
        view = self.admin_site.admin_view(self.changelist_view)
        # Under `ATOMIC_REQUESTS` the page would queue for the write lock, and an action would hold
        # the lock that it has to wait for.
        for alias in replicated_aliases():
            view = transaction.non_atomic_requests(alias)(view)
        return [path("", view, name=URL_NAME)]

    def may(self, request: HttpRequest, verb: str) -> bool:
        """Return whether the user may carry out a verb. Unknown verbs are denied."""
        return verb in BUTTONS and request.user.has_perm(f"raftdjango.{BUTTONS[verb].permission}")

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the page, or with `live` its changing part, or with `verb` handle an action."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if isinstance(getattr(request, "_messages", None), SessionStorage):
            # An action's result has to arrive even if no session can be saved.
            request._messages = CookieStorage(request)  # type: ignore[attr-defined]
        if request.method == "POST" or "verb" in request.GET:
            return self._handle_action(request)
        context = page_context({verb for verb in BUTTONS if self.may(request, verb)})
        context |= extra_context or {}
        if "live" in request.GET:
            return TemplateResponse(request, "admin/raftdjango/_live.html", context)
        return self._page(request, "cluster.html", {"title": gettext("Cluster"), **context})

    def _page(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        context = {**self.admin_site.each_context(request), "opts": self.opts, **context}
        return TemplateResponse(request, f"admin/raftdjango/{template}", context)

    def _handle_action(self, request: HttpRequest) -> HttpResponse:
        """Ask for the confirmation of an action, or carry out one that is confirmed."""
        is_post = request.method == "POST"
        given = request.POST if is_post else request.GET
        verb, alias, node = (given.get(key, "") for key in ("verb", "alias", "node"))
        if not self.may(request, verb) or alias not in replicated_aliases():
            raise PermissionDenied
        button = BUTTONS[verb]
        typed = {field.name: given.get(field.name, "").strip() for field in button.fields}
        if not is_post or ((button.is_destructive or typed) and "sure" not in given):
            return self._confirmation(request, verb, alias, node, typed)
        options = {"node": node} | {field.option: typed[field.name] for field in button.fields}
        asked_by = f"{request.user.get_username()} in the admin of {get_settings().node_id}"
        operation = BY_VERB[verb](alias, Dialog(), timeout=TIMEOUT_S, asked_by=asked_by, **options)
        try:
            outcome, has_failed = operation.run_in_admin(), False
        except (CommandRefused, Unreachable, ReplicationError) as refusal:
            outcome, has_failed = Outcome(str(refusal)), True
        is_logged = log_action(
            request.user, verb, alias, options["node"], outcome.text, has_failed=has_failed
        )
        if outcome.file is None:
            level = messages.ERROR if has_failed else messages.SUCCESS
            self.message_user(request, Truncator(outcome.text).chars(MESSAGE_LENGTH_MAX), level)
        if not is_logged:
            late = gettext(
                "The admin's log does not have this action yet. It follows when this machine can "
                "write."
            )
            self.message_user(request, late, messages.WARNING)
        if outcome.file is not None:
            return FileResponse(outcome.file, as_attachment=True, filename=outcome.filename)  # type: ignore[return-value]
        if has_failed and any(field.type != "hidden" for field in button.fields):
            return self._confirmation(request, verb, alias, node, typed)  # It keeps what was typed.
        return HttpResponseRedirect(request.path)

    def _confirmation(
        self, request: HttpRequest, verb: str, alias: str, node: str, typed: dict[str, str]
    ) -> HttpResponse:
        """Show what an action will do, or go back to the page if it cannot work now."""
        overview = get_overview(alias)
        for action in offered(overview):
            if action.verb == verb and action.node in {node, ""}:
                label, values = action.button.label, {**typed, **action.facts}
                context = {
                    "title": f"{action.node}: {label}" if action.node else label,
                    "action": action,
                    "alias": alias,
                    "has_several_databases": len(replicated_aliases()) > 1,
                    "health": overview.status["health"],
                    "fields": [(each, str(values[each.name])) for each in action.button.fields],
                }
                return self._page(request, "confirm.html", context)
        refusal = gettext("Nothing was changed: that action is not possible at the moment.")
        self.message_user(request, refusal, messages.ERROR)
        return HttpResponseRedirect(request.path)
