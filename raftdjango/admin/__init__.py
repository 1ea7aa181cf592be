"""The cluster page in the Django admin: its registration, its URL and its permissions.

* `views.py` handles the requests. It is imported when the page is first visited.
* `context.py` builds the template context. It uses `diagram.py` for the diagram of the members,
  and `activity.py` for the plots and the section on slow writes.
* An action is an operation in `raftdjango.cli.commands` that declares a button. `actions.py`
  lists and runs the actions, and `log.py` records them in Django's admin log.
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
from raftdjango.fileio.installation import RestartRequired, check_can_import
from raftdjango.models import Cluster

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.urls import URLPattern


@admin.register(Cluster)
class ClusterAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """The cluster page. The model has no table, because the data comes from the raftnodes."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        """Disable Django's change form. `ClusterPage` checks the permissions for actions."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        return False

    def get_urls(self) -> list[URLPattern]:
        """Return only the changelist URL, because the per-object views would query a table."""
        view = self.admin_site.admin_view(self.changelist_view)
        # With `ATOMIC_REQUESTS`, loading the page would wait for the write lock, and an action
        # would block on the lock held by its own request.
        for alias in replicated_aliases():
            view = transaction.non_atomic_requests(alias)(view)
        return [path("", view, name=URL_NAME)]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the cluster page or handle an action."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        try:
            check_can_import("raftdjango.admin.views")
        except RestartRequired as error:
            return HttpResponse(
                str(error), content_type="text/plain", status=HTTPStatus.SERVICE_UNAVAILABLE
            )
        # Every process imports this package through the admin's autodiscovery, but few serve this
        # page, which needs all operations and much of the raftnode.
        from raftdjango.admin.views import ClusterPage

        return ClusterPage(self).respond(request, extra_context)
