"""The admin's cluster page: its one URL, its permissions, and the way of an action.

* `context.py` gathers what the page shows, `picture.py` draws the members, and `activity.py` the
  plots and the slow writes.
* The actions are those operations of `raftdjango.ops.subcommands` that declare a button. `actions.py`
  offers and runs them, and `log.py` writes each into Django's admin log.

`patches/requests.py` keeps the rest of a request for this page from waiting for the cluster.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import admin, messages
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.messages.storage.session import SessionStorage
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import FileResponse, Http404, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import path
from django.utils.http import urlencode
from django.utils.text import Truncator
from django.utils.translation import gettext

from raftdjango.admin.actions import FOR_ONE_DATABASE, actions_of, carry_out, changes_members
from raftdjango.admin.context import page_context
from raftdjango.admin.log import log_action
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.consistency.cluster_page import URL_NAME
from raftdjango.models import Cluster
from raftdjango.ops.health.overview import get_overview, side_by_side
from raftdjango.ops.health.site_view import view_of
from raftdjango.ops.subcommands import OPERATIONS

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
        """Show the page, or with `live` its changing part, or with `verb` handle an action.

        With `database`, the page is that of one database.
        """
        if not self.has_view_permission(request):
            raise PermissionDenied
        if isinstance(getattr(request, "_messages", None), SessionStorage):
            # An action's result has to arrive even if no session can be saved.
            request._messages = CookieStorage(request)  # type: ignore[attr-defined]
        if request.method == "POST" or "verb" in request.GET:
            return self._handle_action(request)
        verbs = {verb for verb in BUTTONS if self.may(request, verb)}
        context = page_context(_aliases(request), verbs) | _place(request) | (extra_context or {})
        if "live" in request.GET:
            return TemplateResponse(request, "admin/raftdjango/_live.html", context)
        chosen = context["chosen"]
        title = gettext("Database %s") % chosen if chosen else gettext("Cluster")
        return self._page(request, "cluster.html", {"title": title, **context})

    def _page(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        context = {**self.admin_site.each_context(request), "opts": self.opts, **context}
        return TemplateResponse(request, f"admin/raftdjango/{template}", context)

    def _handle_action(self, request: HttpRequest) -> HttpResponse:
        """Ask for the confirmation of an action, or carry out one that is confirmed."""
        is_post = request.method == "POST"
        given = request.POST if is_post else request.GET
        verb, node, back = given.get("verb", ""), given.get("node", ""), _place(request)["back"]
        aliases = list(dict.fromkeys(given.getlist("alias"))) or _aliases(request)
        if not self.may(request, verb) or not aliases or set(aliases) - {*replicated_aliases()}:
            raise PermissionDenied
        if changes_members(verb):
            aliases = replicated_aliases()
        button = BUTTONS[verb]
        typed = {field.name: given.get(field.name, "").strip() for field in button.fields}
        is_sure = "sure" in given or not (button.is_destructive or typed)
        is_clear = "alias" in given and (len(aliases) == 1 or verb not in FOR_ONE_DATABASE)
        if not (is_post and is_sure and is_clear):
            return self._confirmation(request, verb, aliases, node, typed)
        options = {"node": node} | {field.option: typed[field.name] for field in button.fields}
        asked_by = f"{request.user.get_username()} in the admin of {get_settings().node_id}"
        outcome, has_failed = carry_out(verb, aliases, asked_by=asked_by, **options)
        where = aliases[0] if len(aliases) == 1 else gettext("%d databases") % len(aliases)
        is_logged = log_action(
            request.user, verb, where, options["node"], outcome.text, has_failed=has_failed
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
            # The form keeps what was typed.
            return self._confirmation(request, verb, aliases, node, typed)
        return HttpResponseRedirect(back)

    def _confirmation(
        self, request: HttpRequest, verb: str, aliases: list[str], node: str, typed: dict[str, str]
    ) -> HttpResponse:
        """Show what an action will do, or go back to the page if it cannot work now."""
        site, place = view_of(side_by_side((get_overview, a) for a in aliases)), _place(request)
        for action in actions_of(site):
            offer = action.offer
            if offer.verb == verb and offer.node in {node, ""}:
                label, values = offer.button.label, {**typed, **offer.facts}
                context = {
                    "title": f"{offer.node}: {label}" if offer.node else label,
                    "action": offer,
                    "aliases": action.aliases,
                    "names_aliases": len(replicated_aliases()) > 1 and not changes_members(verb),
                    "cluster": site,
                    "fields": [(each, str(values[each.name])) for each in offer.button.fields],
                }
                return self._page(request, "confirm.html", context | place)
        refusal = gettext("Nothing was changed: that action is not possible at the moment.")
        self.message_user(request, refusal, messages.ERROR)
        return HttpResponseRedirect(place["back"])


def _aliases(request: HttpRequest) -> list[str]:
    """Return the database whose page this is, or else all."""
    chosen, aliases = request.GET.get("database"), replicated_aliases()
    if chosen and chosen not in aliases:
        raise Http404(gettext("No replicated database has this name."))
    return [chosen] if chosen else aliases


def _place(request: HttpRequest) -> dict[str, str]:
    """Return the database whose page this is, or "", and the address of that page."""
    chosen = request.GET.get("database", "")
    query = f"?{urlencode({'database': chosen})}" if chosen else ""
    return {"chosen": chosen, "back": request.path + query}
