"""The cluster page and the history page in the Django admin: registration, URLs and permissions.

* `history/` is the history page. The other modules serve the cluster page.
* `views.py` handles the requests. It is imported when the page is first visited.
* `context.py` builds the template context, and `plots.py` draws the plots.
* An action is an operation in `raftdjango.cli.commands` that declares a button. `actions.py`
  lists and runs the actions.
* `consistency/cluster_page_access.py` keeps the page available in an outage, and decides whether it
  may offer actions.
* `import_previews.py` is not part of the page. It serves the import page of django-import-export.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from raftdjango.conf import replicated_aliases
from raftdjango.consistency.cluster_page import URL_NAME
from raftdjango.models import Cluster, History
from raftdjango.utils.installation import RestartRequired, check_can_import

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.http import HttpRequest
    from django.urls import URLPattern


class _PageAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """A page whose model has no table. Its views check their own permissions for actions."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def _as_view(self, method: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
        view = self.admin_site.admin_view(method)
        # With `ATOMIC_REQUESTS`, loading the page would wait for the write lock, and an action
        # would block on the lock held by its own request.
        for alias in replicated_aliases():
            view = transaction.non_atomic_requests(alias)(view)
        return view

    def _reject(self, request: HttpRequest, module_name: str) -> HttpResponse | None:
        """Deny a user without permission, and respond if the page's module cannot be imported.

        Every process imports this package through the admin's autodiscovery, but few serve these
        pages, which need all operations and much of the raftnode.
        """
        if not self.has_view_permission(request):
            raise PermissionDenied
        try:
            check_can_import(module_name)
        except RestartRequired as error:
            return HttpResponse(
                str(error), content_type="text/plain", status=HTTPStatus.SERVICE_UNAVAILABLE
            )
        return None


@admin.register(Cluster)
class ClusterAdmin(_PageAdmin):
    """The cluster page, whose data comes from the raftnodes."""

    def get_urls(self) -> list[URLPattern]:
        """Return only the changelist URL, because the per-object views would query a table."""
        return [path("", self._as_view(self.changelist_view), name=URL_NAME)]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the cluster page or handle an action."""
        if rejection := self._reject(request, "raftdjango.admin.views"):
            return rejection
        from raftdjango.admin.views import ClusterPage

        return ClusterPage(self).respond(request, extra_context)


@admin.register(History)
class HistoryAdmin(_PageAdmin):
    """The history page, whose data comes from the archive."""

    def get_urls(self) -> list[URLPattern]:
        view = self._as_view(self._respond)
        return [
            path("", view, name="raftdjango_history_changelist"),
            # The admin's list of recent actions links to this name.
            path("<str:object_id>/", view, name="raftdjango_history_change"),
            path("<str:object_id>/<slug:key>/", view, name="raftdjango_history_job"),
        ]

    def _respond(self, request: HttpRequest, **arguments: str) -> HttpResponse:
        if rejection := self._reject(request, "raftdjango.admin.history.views"):
            return rejection
        from raftdjango.admin.history.views import HistoryPage

        return HistoryPage(self, request).respond(**arguments)
