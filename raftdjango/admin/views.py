"""Handles requests for the cluster page and for its actions."""

from __future__ import annotations

import logging
import secrets
import time
from contextlib import suppress
from threading import Event, Thread
from typing import TYPE_CHECKING, Any, NamedTuple

from django.contrib import messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.contrib.messages.storage.cookie import CookieStorage
from django.contrib.messages.storage.session import SessionStorage
from django.core.exceptions import PermissionDenied
from django.db import DatabaseError, connections
from django.http import FileResponse, Http404, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import NoReverseMatch, reverse
from django.utils import timezone
from django.utils.http import urlencode
from django.utils.text import Truncator
from django.utils.translation import gettext

from raftdjango.admin import site_backup
from raftdjango.admin.actions import (
    OPERATIONS,
    SINGLE_DATABASE_SUBCOMMANDS,
    changes_members,
    run_action,
    site_actions,
)
from raftdjango.admin.context import assess, page_context
from raftdjango.admin.submissions import Outcome, run_once
from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.cli.commands.repairs import Reject
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.consistency.cluster_page_access import unproven_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.models import Cluster
from raftdjango.node.problems import ProblemKind
from raftdjango.ops.health.overview import get_overview, run_concurrently
from raftdjango.utils.advice import HERE, command

if TYPE_CHECKING:
    from django.contrib.admin import ModelAdmin
    from django.http import HttpRequest, HttpResponse, QueryDict

BUTTONS = {
    operation.name: operation.button for operation in OPERATIONS if operation.button is not None
}
TASK_PROBLEMS = [
    kind.code
    for kind in (ProblemKind.UNTAKEN_TASKS, ProblemKind.DELAYED_TASKS, ProblemKind.DEAD_LETTERS)
]
MESSAGE_LENGTH_MAX = 1200
"""Maximum length of a result message. Django drops messages that do not fit in the cookie."""

logger = logging.getLogger("raftdjango.admin")

WRITE_TIMEOUT_S = 1.0
"""Maximum time that a request waits for its log entry to be written."""
RETRY_INTERVAL_S = 2.0
RETRY_TIMEOUT_S = 3600.0


class _ActionForm(NamedTuple):
    """The parameters of an action, parsed from a link or from the confirmation form."""

    subcommand: str
    aliases: list[str]
    node: str
    field_values: dict[str, str]


class ClusterPage:
    """The view of the cluster page. The caller must have checked the permission to view it."""

    def __init__(self, model_admin: ModelAdmin[Cluster]) -> None:
        self._model_admin = model_admin

    def can_run(self, request: HttpRequest, subcommand: str) -> bool:
        """Return whether the subcommand has a button and the user has permission to use it."""
        if subcommand not in BUTTONS:
            return False
        return request.user.has_perm(f"raftdjango.{BUTTONS[subcommand].permission}")

    def respond(self, request: HttpRequest, extra_context: dict[str, Any] | None) -> HttpResponse:
        """Render the cluster page or handle an action, depending on the request parameters.

        `database` limits the page to one database, `live` returns only the fragment that the
        page's script refreshes, and `verb` selects an action.
        """
        if isinstance(getattr(request, "_messages", None), SessionStorage):
            # The user must see the result of an action even if the session cannot be saved.
            request._messages = CookieStorage(request)  # type: ignore[attr-defined]
        if request.method == "POST" or "verb" in request.GET:
            return self._handle_action(request)

        aliases = _page_aliases(request)
        permitted_subcommands = {
            subcommand
            for subcommand in BUTTONS
            if self.can_run(request, subcommand) and _has_proof(request, subcommand, aliases)
        }
        context = page_context(aliases, permitted_subcommands)
        context["is_unproven"] = bool(unproven_aliases(request))
        context |= _navigation_context(request) | (extra_context or {})
        context["status_command"] = command("status", "--json", node=HERE)
        context["tasks_url"] = self._tasks_url(request)
        context["task_problems"] = TASK_PROBLEMS
        if "live" in request.GET:
            return TemplateResponse(request, "admin/raftdjango/_live.html", context)
        alias = context["selected_alias"]
        title = gettext("Database %s") % alias if alias else gettext("Cluster")
        return self._render(request, "cluster.html", {"title": title, **context})

    def _tasks_url(self, request: HttpRequest) -> str | None:
        """Return the URL of the queued tasks, if this admin site shows them to the user."""
        with suppress(NoReverseMatch):
            site_name = self._model_admin.admin_site.name
            url = reverse("admin:raftdjango_celery_queuedtask_changelist", current_app=site_name)
            if request.user.has_perm("raftdjango_celery.view_queuedtask"):
                return url
        return None

    def _render(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        admin_site = self._model_admin.admin_site
        request.current_app = admin_site.name
        context = {**admin_site.each_context(request), "opts": self._model_admin.opts, **context}
        return TemplateResponse(request, f"admin/raftdjango/{template}", context)

    def _handle_action(self, request: HttpRequest) -> HttpResponse:
        """Run an action if it has been confirmed. Otherwise, render the confirmation page."""
        is_post = request.method == "POST"
        params = request.POST if is_post else request.GET
        form = self._parse_action(request, params)
        if is_post and _is_confirmed(form, params):
            return self._run_action(request, form)
        if not _has_proof(request, form.subcommand, form.aliases):
            self._add_messages(request, _unproven_outcome())
            return HttpResponseRedirect(_page_url(request))
        return self._render_confirmation(request, form)

    def _parse_action(self, request: HttpRequest, params: QueryDict) -> _ActionForm:
        """Parse an action's parameters. Raise `PermissionDenied` if the action is not allowed."""
        subcommand = params.get("verb", "")
        aliases = list(dict.fromkeys(params.getlist("alias"))) or _page_aliases(request)
        if not self.can_run(request, subcommand):
            raise PermissionDenied
        if not aliases or not set(aliases).issubset(replicated_aliases()):
            raise PermissionDenied
        if changes_members(subcommand):
            aliases = replicated_aliases()
        field_values = {
            field.name: params.get(field.name, "").strip() for field in BUTTONS[subcommand].fields
        }
        return _ActionForm(subcommand, aliases, params.get("node", ""), field_values)

    def _run_action(self, request: HttpRequest, form: _ActionForm) -> HttpResponse:
        """Run a confirmed action, and return a download, a redirect or the form."""
        token = request.POST.get("submission")
        # A download cannot be repeated from a record, and making it again changes nothing.
        if token and form.subcommand != site_backup.Backup.name:
            submission = [str(request.user.pk), token, *form]
            outcome, is_repeated = run_once(submission, lambda: _perform(request, form)[0])
            if is_repeated:  # Discard the first response's messages, if the browser has them.
                list(messages.get_messages(request))
        else:
            outcome, download = _perform(request, form)
            if download is not None:
                self._add_messages(request, outcome._replace(text=""))
                return download  # type: ignore[return-value]
        self._add_messages(request, outcome)
        has_input = any(field.type != "hidden" for field in BUTTONS[form.subcommand].fields)
        if outcome.has_failed and has_input and _has_proof(request, form.subcommand, form.aliases):
            # Redisplay the form so that the user can correct the input.
            return self._render_confirmation(request, form)
        return HttpResponseRedirect(_page_url(request))

    def _add_messages(self, request: HttpRequest, outcome: Outcome) -> None:
        if outcome.text:
            level = messages.ERROR if outcome.has_failed else messages.SUCCESS
            self._model_admin.message_user(
                request, Truncator(outcome.text).chars(MESSAGE_LENGTH_MAX), level
            )
        if not outcome.is_logged:
            warning = gettext(
                "This action has not been recorded in the admin log yet. It will be recorded when "
                "this machine can write to the database."
            )
            self._model_admin.message_user(request, warning, messages.WARNING)

    def _render_confirmation(self, request: HttpRequest, form: _ActionForm) -> HttpResponse:
        """Render the confirmation page, or redirect back if the action is unavailable."""
        site = assess(run_concurrently((get_overview, alias) for alias in form.aliases))
        for action in site_actions(site):
            offer = action.offer
            if offer.subcommand != form.subcommand or offer.node not in {form.node, ""}:
                continue
            label = offer.button.label
            values = {**form.field_values, **offer.details}
            context = {
                "title": f"{offer.node}: {label}" if offer.node else label,
                "action": offer,
                "aliases": action.aliases,
                "show_aliases": (
                    len(replicated_aliases()) > 1 and not changes_members(form.subcommand)
                ),
                "cluster": site,
                "submission": secrets.token_hex(16),
                "fields": [(field, str(values[field.name])) for field in offer.button.fields],
            }
            return self._render(request, "confirm.html", context | _navigation_context(request))
        error = gettext("This action is not currently available. Nothing was changed.")
        self._model_admin.message_user(request, error, messages.ERROR)
        return HttpResponseRedirect(_page_url(request))


def _perform(request: HttpRequest, form: _ActionForm) -> tuple[Outcome, FileResponse | None]:
    """Run and log an action. Return its outcome, and the download if it has one."""
    if not _has_proof(request, form.subcommand, form.aliases):
        return _unproven_outcome(), None
    fields = BUTTONS[form.subcommand].fields
    options = {"node": form.node}
    options |= {field.option: form.field_values[field.name] for field in fields}
    requester = f"{request.user.get_username()} in the admin on {get_settings().node_id}"
    result, has_failed = run_action(form.subcommand, form.aliases, asked_by=requester, **options)
    is_logged = log_action(
        request.user,
        form.subcommand,
        _describe_databases(form.aliases),
        options["node"],
        result.text,
        has_failed=has_failed,
    )
    outcome = Outcome(result.text, has_failed, is_logged)
    if result.file is None:
        return outcome, None
    return outcome, FileResponse(result.file, as_attachment=True, filename=result.filename)


def _unproven_outcome() -> Outcome:
    error = gettext(
        "Nothing was done, because this machine could not confirm that you still have access. Try "
        "again in a moment, or on another machine."
    )
    return Outcome(error, has_failed=True)


def _has_proof(request: HttpRequest, subcommand: str, aliases: list[str]) -> bool:
    """Return whether the user's access is known to be current enough for an action.

    A stuck entry prevents any proof. A rejection needs none for its own database, because it fails
    unless this machine has reached the entry and no member has applied it.
    """
    unproven = unproven_aliases(request)
    return not unproven or (subcommand == Reject.name and unproven == aliases)


def _is_confirmed(form: _ActionForm, params: QueryDict) -> bool:
    """Return whether a POST request may run its action without the confirmation page."""
    needs_confirmation = BUTTONS[form.subcommand].is_destructive or bool(form.field_values)
    if needs_confirmation and "sure" not in params:
        return False
    if "alias" not in params:
        return False
    if site_backup.applies_to(form.subcommand, form.aliases):
        return True
    return len(form.aliases) == 1 or form.subcommand not in SINGLE_DATABASE_SUBCOMMANDS


def _describe_databases(aliases: list[str]) -> str:
    return aliases[0] if len(aliases) == 1 else gettext("%d databases") % len(aliases)


def _page_aliases(request: HttpRequest) -> list[str]:
    """Return the aliases shown on the page: the selected database or all replicated databases."""
    selected_alias = request.GET.get("database")
    aliases = replicated_aliases()
    if not selected_alias:
        return aliases
    if selected_alias not in aliases:
        raise Http404(gettext("There is no replicated database with this name."))
    return [selected_alias]


def _page_url(request: HttpRequest) -> str:
    """Return the URL of the cluster page, preserving only the `database` parameter."""
    if selected_alias := request.GET.get("database"):
        return f"{request.path}?{urlencode({'database': selected_alias})}"
    return request.path


def _navigation_context(request: HttpRequest) -> dict[str, str]:
    return {"selected_alias": request.GET.get("database", ""), "page_url": _page_url(request)}


def log_action(
    user: Any, subcommand: str, alias: str, node: str, result: str, *, has_failed: bool
) -> bool:
    """Log an action and its result. Return whether the admin log entry has been written yet.

    The admin log is a database table, and operators often run actions precisely when this machine
    cannot write. A background thread therefore writes the log entry, and keeps retrying after the
    response has been sent.
    """
    action = f"{subcommand} {node} ({alias})" if node else f"{subcommand} ({alias})"
    if has_failed:
        action = gettext("%(action)s, failed") % {"action": action}
    # Log a warning, because the default logging configuration discards lower levels.
    logger.warning(
        "User %r ran the admin action %r. Result: %r", user.get_username(), action, result
    )
    fields = {
        "action_time": timezone.now(),
        "user_id": user.pk,
        "object_id": alias,
        "object_repr": action[:200],
        "action_flag": CHANGE,
        "change_message": result,
    }
    written = Event()
    Thread(
        target=_write_entry, args=(fields, written), name="raftdjango-admin-log", daemon=True
    ).start()
    return written.wait(WRITE_TIMEOUT_S)


@unchecked()
def _write_entry(fields: dict[str, Any], written: Event) -> None:
    deadline = time.monotonic() + RETRY_TIMEOUT_S
    while True:
        try:
            # An earlier attempt with an uncertain outcome may already have created the entry.
            LogEntry.objects.get_or_create(
                content_type=ContentType.objects.get_for_model(Cluster), **fields
            )
            break
        except DatabaseError as error:
            if not isinstance(error, ReplicationError) or time.monotonic() > deadline:
                logger.error(
                    "Could not record the action %r in the admin log: %s",
                    fields["object_repr"],
                    error,
                )
                return
        finally:
            connections.close_all()  # A resync may replace the database file between attempts.
        time.sleep(RETRY_INTERVAL_S)
    written.set()
