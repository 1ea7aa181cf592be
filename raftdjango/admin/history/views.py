"""Handles requests for the history page.

Opening a change starts a job, and redirects to the job's URL. That URL shows the job's progress,
then the preview, and after the user's confirmation the progress and the result of the undo.
"""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils.translation import get_language, gettext

from raftdjango.admin.history import reports
from raftdjango.admin.history.access import Access
from raftdjango.admin.history.changelist import list_context
from raftdjango.admin.history.jobs import RUNNING, Busy, Job, Stage
from raftdjango.admin.history.preview import Preview, result_context
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.formats.archive import ArchiveError
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.history.missing_archive import describe_missing_archive

if TYPE_CHECKING:
    from django.contrib.admin import ModelAdmin
    from django.http import HttpRequest, HttpResponse

    from raftdjango.admin.history.preview import UndoForm
    from raftdjango.models import History

UNDO_PERMISSION = "raftdjango.undo_history"
REFRESH_INTERVAL_S = 1


class HistoryPage:
    """Answers one request. The caller must have checked the permission to view the history."""

    def __init__(self, model_admin: ModelAdmin[History], request: HttpRequest) -> None:
        self._model_admin = model_admin
        self._request = request
        self._access = Access(request, model_admin.admin_site)
        self._title = gettext("History")
        self._change_url = ""

    def respond(self, object_id: str | None = None, key: str | None = None) -> HttpResponse:
        """Show the list, start the preview of a change, or show and confirm a job."""
        if not (replicated_aliases() and get_settings().archive):
            return self._message(describe_missing_archive())
        if object_id is None:
            return self._list()
        try:
            change_id = str(ChangeId.parse(unquote(object_id)))
        except UsageError as error:
            raise Http404(str(error)) from None
        self._title = gettext("Change %(id)s") % {"id": change_id}
        self._change_url = self._url("change", change_id)
        try:
            return self._start(change_id) if key is None else self._follow(change_id, Job(key))
        except Busy:
            return self._message(
                gettext("Too many previews and undos are running, so nothing was started."),
                status=HTTPStatus.TOO_MANY_REQUESTS,
            )

    def _list(self) -> HttpResponse:
        try:
            context = list_context(self._access, self._request.GET)
        except (ArchiveError, OperationAborted, UsageError) as error:
            return self._message(gettext("The history cannot be read."), self._reason(str(error)))
        if context.get("problems"):
            reasons = dict.fromkeys(map(self._reason, context["problems"]))
            context["problems"] = [gettext("This list may be incomplete."), *reasons]
        return self._render("list.html", context)

    def _start(self, change_id: str) -> HttpResponse:
        user = str(self._request.user.pk)
        job = Job.start(reports.preview, id=change_id, user=user, language=get_language())
        return HttpResponseRedirect(self._url("job", change_id, job.key))

    def _follow(self, change_id: str, job: Job) -> HttpResponse:
        owner = (change_id, str(self._request.user.pk))
        if not job.load() or (job.report["id"], job.report["user"]) != owner:
            return self._message(
                gettext("This preview has expired, or belongs to another user."),
                status=HTTPStatus.NOT_FOUND,
            )
        if self._request.method == "POST":
            return self._confirm(job)
        job.notice_interruption()
        if job.row.stage in RUNNING:
            context = {
                "step": job.row.step,
                "percent": job.row.percent,
                "is_undoing": job.row.stage == Stage.UNDOING,
            }
            response = self._render("progress.html", context)
            response.headers["Refresh"] = str(REFRESH_INTERVAL_S)
            return response
        if job.row.stage == Stage.UNDONE:
            return self._render("result.html", result_context(job.report["result"]))
        if job.row.stage == Stage.PREVIEWED:
            preview = Preview(self._access, job.report)
            return self._preview(job, preview, preview.form())
        return self._failure(job)

    def _preview(self, job: Job, preview: Preview, form: UndoForm) -> HttpResponse:
        if not (preview.phrases() or self._access.is_superuser):
            raise PermissionDenied
        context = {
            "form": form,
            "obstacles": self._obstacles(preview),
            "previewed_at": job.row.updated_at,
        }
        return self._render("change.html", preview.context() | context)

    def _obstacles(self, preview: Preview) -> list[str]:
        if not self._request.user.has_perm(UNDO_PERMISSION):
            return [gettext("You do not have permission to undo changes.")]
        return preview.obstacles()

    def _confirm(self, job: Job) -> HttpResponse:
        """Start the undo. A repeated or outdated form only leads to the job's current page."""
        request = self._request
        if not request.user.has_perm(UNDO_PERMISSION):
            raise PermissionDenied
        is_previewed = job.row.stage == Stage.PREVIEWED
        if is_previewed and request.POST.get("digest") == job.report["preview"]["digest"]:
            preview = Preview(self._access, job.report)
            if preview.obstacles():
                raise PermissionDenied
            form = preview.form(request.POST)
            if not form.is_valid():
                return self._preview(job, preview, form)
            undo = partial(
                reports.undo,
                user=request.user,
                skip_conflicts="skip_conflicts" in form.cleaned_data,
                empties_cache=form.cleaned_data.get("cache") == "empty",
            )
            job.confirm(undo)
        return HttpResponseRedirect(self._url("job", job.report["id"], job.key))

    def _failure(self, job: Job) -> HttpResponse:
        if job.row.stage == Stage.INTERRUPTED:
            reason = gettext("The web server that was working on it has stopped.")
        else:
            reason = self._reason(job.report["error"])
        if job.report["previous_stage"] == Stage.PREVIEWING:
            return self._message(gettext("This change could not be previewed."), reason)
        return self._message(
            gettext("The undo was not confirmed to have finished."),
            reason,
            gettext("Preview the change again to see what is left, and to undo that."),
        )

    def _reason(self, error: str) -> str:
        """Return the text of an error, which can name any table, if the user may see it."""
        if self._access.is_superuser:
            return error
        return gettext("A superuser can see the reason.")

    def _message(self, *paragraphs: str, status: int = HTTPStatus.OK) -> HttpResponse:
        return self._render("message.html", {"paragraphs": paragraphs}, status)

    def _render(self, template: str, context: dict[str, Any], status: int = 200) -> HttpResponse:
        admin_site = self._model_admin.admin_site
        self._request.current_app = admin_site.name
        context = {
            **admin_site.each_context(self._request),
            "opts": self._model_admin.opts,
            "title": self._title,
            "change_url": self._change_url,
            **context,
        }
        template = f"admin/raftdjango/history/{template}"
        return TemplateResponse(self._request, template, context, status=status)

    def _url(self, name: str, *arguments: str) -> str:
        site_name = self._model_admin.admin_site.name
        return reverse(f"admin:raftdjango_history_{name}", args=arguments, current_app=site_name)
