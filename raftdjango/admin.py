"""The cluster's page in the admin: the facts of `raftctl status`, and its commands for staff with the permission."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.db import DatabaseError
from django.http import FileResponse, HttpResponseRedirect
from django.template.defaultfilters import filesizeformat
from django.template.response import TemplateResponse
from django.urls import path
from django.utils.translation import gettext
from django.utils.translation import gettext_lazy as _

from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.models import Cluster, Member, State
from raftdjango.ops import members as steering
from raftdjango.ops import status as cluster_status
from raftdjango.ops.backup import back_up, check_source
from raftdjango.ops.verify import begin_resync, begin_verify

if TYPE_CHECKING:
    from django.http import HttpRequest, HttpResponse
    from django.urls import URLPattern

STATUS_TIMEOUT_S = 0.7
"""How long a page waits for an answer."""
PERMISSIONS = {
    "transfer": "change_cluster",
    "promote": "change_cluster",
    "remove": "change_cluster",
    "replace": "change_cluster",
    "verify": "change_cluster",
    "resync": "change_cluster",
    "backup": "backup_cluster",
}
"""By verb of `raftctl` that has a button."""
DOWNLOAD_BYTES_MAX = 100 * 1024 * 1024
"""A larger database takes longer to send than web servers wait for a request."""
ASKED_FIRST = {
    "remove": _(
        "Remove %(node)s from the cluster? Its raftnode ends, and the machine can only come back as a new "
        "member."
    ),
    "replace": _(
        "Remove %(node)s from the cluster, and let a new machine of this name join? The former machine cannot "
        "come back."
    ),
    "resync": _(
        "Have %(node)s copy another member's database? Changes that only its own database has will be lost, and "
        "writes on that machine fail until the copy is there."
    ),
}


@admin.register(Cluster)
class ClusterAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """No table stands behind it: the page asks this machine's raftnode."""

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Never."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        """Never; membership is changed by raftctl."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Cluster | None = None) -> bool:
        """Never."""
        return False

    def get_urls(self) -> list[URLPattern]:
        """The page alone: the views of single objects would look for a table."""
        view = self.admin_site.admin_view(self.changelist_view)
        return [path("", view, name="raftdjango_cluster_changelist")]

    def may(self, request: HttpRequest, verb: str) -> bool:
        """Whether this user may do so."""
        return verb in PERMISSIONS and request.user.has_perm(f"raftdjango.{PERMISSIONS[verb]}")

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show each replicated database's cluster, or steer one."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        if request.method == "POST":
            return self._steer(request)
        context = {
            **self.admin_site.each_context(request),
            "title": _("Cluster"),
            "opts": self.model._meta,
            "groups": [_group(alias) for alias in replicated_aliases()],
            "may_steer": self.may(request, "transfer"),
            "may_download": self.may(request, "backup"),
            **(extra_context or {}),
        }
        request.current_app = self.admin_site.name
        return TemplateResponse(request, "admin/raftdjango/cluster.html", context)

    def _steer(self, request: HttpRequest) -> HttpResponse:
        """Do what a button says; ask first where it cannot be undone."""
        verb, alias, name = (request.POST.get(key, "") for key in ("verb", "alias", "node"))
        if not self.may(request, verb) or alias not in replicated_aliases():
            raise PermissionDenied
        if verb in ASKED_FIRST and "sure" not in request.POST:
            context = {
                **self.admin_site.each_context(request),
                "title": _("Are you sure?"),
                "opts": self.model._meta,
                "question": ASKED_FIRST[verb] % {"node": name},
                "chosen": {"verb": verb, "alias": alias, "node": name},
            }
            request.current_app = self.admin_site.name
            return TemplateResponse(request, "admin/raftdjango/sure.html", context)
        try:
            if verb == "backup":
                return _download(alias)
            self.message_user(request, _done(verb, alias, name))
        except (steering.CommandRefused, cluster_status.Unreachable, ReplicationError) as refusal:
            self.message_user(request, str(refusal), messages.ERROR)
        return HttpResponseRedirect(request.path)


def _done(verb: str, alias: str, name: str) -> str:
    """Do it, or begin it where it takes long; what there is to say."""
    if verb == "verify":
        index = begin_verify(alias, timeout_s=STATUS_TIMEOUT_S)
        return gettext(
            "The members are comparing their databases as of entry %(index)s. One whose database differs stops "
            "serving, and this page then says why."
        ) % {"index": index}
    if verb == "resync":
        if (
            name != get_settings().node_id
        ):  # A load balancer stands between the page and its button.
            raise steering.CommandRefused(
                gettext(
                    "Nothing was changed: your request came to node %(other)s, not to %(node)s. Run on the machine of "
                    "%(node)s: manage.py raftctl resync."
                )
                % {"node": name, "other": get_settings().node_id}
            )
        begin_resync(alias, timeout_s=STATUS_TIMEOUT_S)
        return gettext("Node %(node)s is copying another member's database.") % {"node": name}
    # Each database has a leader; a member is one of all.
    aliases = [alias] if verb == "transfer" else None
    return steering.steer(verb, name, timeout_s=STATUS_TIMEOUT_S, aliases=aliases)


def _download(alias: str) -> HttpResponse:
    """The database as an ordinary file."""
    check_source(alias, timeout_s=STATUS_TIMEOUT_S)
    database = database_path(alias)
    if database.exists() and database.stat().st_size > DOWNLOAD_BYTES_MAX:
        raise steering.CommandRefused(
            gettext(
                "The database is larger than %(size)s, too large to download here. Run on the machine: manage.py "
                "raftctl backup FILE."
            )
            % {"size": filesizeformat(DOWNLOAD_BYTES_MAX)}
        )
    with TemporaryDirectory(prefix="raftdjango-") as folder:
        path = Path(folder) / database.name
        index = back_up(database, path, lambda done, total: None)
        # It outlives its name until it is sent.
        whole = path.open("rb")
    return FileResponse(whole, as_attachment=True, filename=f"{alias}-{index}.sqlite3")  # type: ignore[return-value]


def _group(alias: str) -> dict[str, Any]:
    """What the page shows of one database."""
    shown: dict[str, Any] = {
        "alias": alias,
        "name": group_of(alias),
        "node": get_settings().node_id,
    }
    try:
        status = cluster_status.ask(alias, timeout_s=STATUS_TIMEOUT_S)
    except cluster_status.Unreachable as error:
        return {**shown, "problem": str(error), **_local(alias)}
    members = [
        {"is": member, "ago": cluster_status.ago(member.last_contact_ms)}
        for member in cluster_status.members(status)
    ]
    reported_by = cluster_status.reported_by(status)
    role = cluster_status.role_name(status.get("role"))
    held_up_by = status.get("log_held_up_by")
    held_up = cluster_status.held_up(held_up_by) if held_up_by else ""
    shown.update(
        status=status, role=role, members=members, reported_by=reported_by, held_up=held_up
    )
    return shown


def _local(alias: str) -> dict[str, Any]:
    """What this machine's own database knows when no node answers."""
    try:
        return {
            "state": State.objects.using(alias).first(),
            "known": list(Member.objects.using(alias).order_by("node_id")),
        }
    except DatabaseError:  # nothing has been applied here yet, or the file cannot be opened
        return {}
