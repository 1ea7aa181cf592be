"""`AdminShardMiddleware`: lets staff choose the key for which they work in the admin."""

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

CHOICE = "_shard_key"
"""The name of the form's field, and of the session's entry."""


class AdminShardMiddleware(ShardMiddleware):
    """Adds a menu of keys to the admin's pages. `request.shard_key` is the key that holds."""

    def get_choices(self, request: HttpRequest) -> Mapping[Any, object]:
        """Return the keys among which this member of staff may choose, each with its label."""
        raise NotImplementedError(
            "Give your subclass of AdminShardMiddleware a method get_choices(request)."
        )

    def _key_of(self, request: Any) -> str | int | UUID | None:
        # Each request asks anew, so that a choice ends with the right to it.
        is_in_admin = _is_of_staff_in_admin(request)
        choices = self.get_choices(request) if is_in_admin else {}
        chosen = request.session.get(CHOICE) if is_in_admin else None
        key = next((each for each in choices if str(each) == chosen), None)
        request._shard_choice_has_ended = chosen is not None and key is None
        request._shard_choices = {str(each): label for each, label in choices.items()}
        request.shard_key = self.get_key(request) if key is None else key
        return request.shard_key  # type: ignore[no-any-return]

    def process_view(self, request: HttpRequest, *view: Any) -> HttpResponse | None:
        """Answer the menu's form, which is sent to the page that shows it, or end a choice."""
        if _choices(request) and request.method == "POST" and CHOICE in request.POST:
            return _choose(request)
        if getattr(request, "_shard_choice_has_ended", False):
            return _end_choice(request)
        return None

    def process_template_response(self, request: HttpRequest, response: Any) -> Any:
        """Put the menu into the header of a page."""
        if choices := _choices(request):
            page = response.resolve_template(response.template_name)
            menu = {"page": page, "choices": choices.items(), "key": str(request.shard_key)}  # type: ignore[attr-defined]
            response.context_data = {**(response.context_data or {}), "shard_menu": menu}
            response.template_name = "raftdjango_shards/menu.html"
        return response

    def process_exception(self, request: HttpRequest, exception: Exception) -> Any:
        """Ask for a choice in place of a page that needs one."""
        if not (isinstance(exception, NoShardChosen) and _choices(request)):
            return None
        context = {"title": gettext("Choose a tenant above to see this page")}
        page = TemplateResponse(request, "admin/base_site.html", context, status=409)
        return self.process_template_response(request, page).render()


def _choices(request: HttpRequest) -> dict[str, object]:
    return getattr(request, "_shard_choices", {})


def _is_of_staff_in_admin(request: Any) -> bool:
    try:
        match = resolve(request.path_info, getattr(request, "urlconf", None))
    except Resolver404:
        return False
    return "admin" in match.app_names and request.user.is_active and request.user.is_staff


@csrf_protect
def _end_choice(request: Any) -> HttpResponse:
    # A form that was opened for the chosen key would be saved for that of `get_key()`.
    if request.method == "POST":
        raise PermissionDenied("You may no longer work for the tenant of this form.")
    del request.session[CHOICE]
    rotate_token(request)
    return HttpResponseRedirect(escape_leading_slashes(request.get_full_path()))


@csrf_protect
def _choose(request: Any) -> HttpResponse:
    if (key := request.POST[CHOICE]) not in _choices(request):
        raise PermissionDenied
    request.session[CHOICE] = key
    # A form that is still open in another tab would be saved for the wrong key. Now it is refused.
    rotate_token(request)
    match = request.resolver_match
    if "object_id" in match.kwargs and request.shard_key is not None:  # It is the former key's.
        return HttpResponseRedirect(reverse(f"{match.namespace}:index"))
    return HttpResponseRedirect(escape_leading_slashes(request.get_full_path()))
