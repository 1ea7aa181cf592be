"""Middleware that lets staff users select a shard key in the admin."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.core.exceptions import PermissionDenied
from django.http import HttpResponseRedirect
from django.middleware.csrf import rotate_token
from django.template.response import TemplateResponse
from django.urls import Resolver404, resolve, reverse
from django.utils.http import escape_leading_slashes
from django.utils.translation import gettext
from django.views.decorators.csrf import csrf_protect

from raftdjango.shards.current import NoShardChosen
from raftdjango.shards.middleware import ShardMiddleware

if TYPE_CHECKING:
    from collections.abc import Mapping
    from uuid import UUID

    from django.http import HttpRequest, HttpResponse

SELECTION_KEY = "_shard_key"
"""Name of both the form field and the session entry that hold the selected shard key."""


class AdminShardMiddleware(ShardMiddleware):
    """Middleware that adds a shard key menu to admin pages.

    The shard key that is in effect for a request is available as `request.shard_key`.
    """

    def get_choices(self, request: HttpRequest) -> Mapping[Any, object]:
        """Return the shard keys that this staff user may select, as a `{key: label}` mapping."""
        raise NotImplementedError(
            "Subclasses of AdminShardMiddleware must provide a get_choices(request) method."
        )

    def _resolve_key(self, request: Any) -> str | int | UUID | None:
        choices: Mapping[Any, object] = {}
        selection = None
        if _is_staff_admin_request(request):
            # Fetch the choices on every request so that a selection stops applying as soon as the
            # user loses access to that shard key.
            choices = self.get_choices(request)
            selection = request.session.get(SELECTION_KEY)
        key = next((choice for choice in choices if str(choice) == selection), None)
        request._shard_selection_revoked = selection is not None and key is None
        request._shard_choices = {str(choice): label for choice, label in choices.items()}
        request.shard_key = self.get_key(request) if key is None else key
        return request.shard_key  # type: ignore[no-any-return]

    def process_view(self, request: HttpRequest, *view: Any) -> HttpResponse | None:
        """Handle a submission of the menu form, or clear a selection that is no longer allowed.

        The form has no URL of its own. It is posted to whichever admin page displays it.
        """
        if _choices(request) and request.method == "POST" and SELECTION_KEY in request.POST:
            return _select_key(request)
        if getattr(request, "_shard_selection_revoked", False):
            return _clear_selection(request)
        return None

    def process_template_response(self, request: HttpRequest, response: Any) -> Any:
        """Add the shard key menu to the page header."""
        if choices := _choices(request):
            menu = {
                "page": response.resolve_template(response.template_name),
                "choices": choices.items(),
                "key": str(request.shard_key),  # type: ignore[attr-defined]
            }
            response.context_data = {**(response.context_data or {}), "shard_menu": menu}
            response.template_name = "raftdjango_shards/menu.html"
        return response

    def process_exception(self, request: HttpRequest, exception: Exception) -> Any:
        """Prompt the user to select a shard key if the view raised `NoShardChosen`."""
        if not (isinstance(exception, NoShardChosen) and _choices(request)):
            return None
        context = {"title": gettext("Choose a tenant above to view this page")}
        response = TemplateResponse(request, "admin/base_site.html", context, status=409)
        return self.process_template_response(request, response).render()


def _choices(request: HttpRequest) -> dict[str, object]:
    return getattr(request, "_shard_choices", {})


def _is_staff_admin_request(request: Any) -> bool:
    try:
        match = resolve(request.path_info, getattr(request, "urlconf", None))
    except Resolver404:
        return False
    return "admin" in match.app_names and request.user.is_active and request.user.is_staff


@csrf_protect
def _clear_selection(request: Any) -> HttpResponse:
    # Reject form submissions. The form was opened for the previously selected shard key, but its
    # data would be saved under the key returned by `get_key()`.
    if request.method == "POST":
        raise PermissionDenied("You no longer have access to the tenant that this form belongs to.")
    del request.session[SELECTION_KEY]
    rotate_token(request)
    return HttpResponseRedirect(escape_leading_slashes(request.get_full_path()))


@csrf_protect
def _select_key(request: Any) -> HttpResponse:
    key = request.POST[SELECTION_KEY]
    if key not in _choices(request):
        raise PermissionDenied
    request.session[SELECTION_KEY] = key
    # Rotate the CSRF token to invalidate forms that are still open in other tabs. Otherwise, their
    # data would be saved under the wrong shard key.
    rotate_token(request)
    match = request.resolver_match
    if "object_id" in match.kwargs and request.shard_key is not None:
        # The object on this page belongs to the previous shard key, so redirect to the admin index.
        return HttpResponseRedirect(reverse(f"{match.namespace}:index"))
    return HttpResponseRedirect(escape_leading_slashes(request.get_full_path()))
