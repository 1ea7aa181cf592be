"""Access control for a node's status and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rest_framework.exceptions import NotAuthenticated
from rest_framework.permissions import BasePermission

from raftdjango.node.link.http.server import REQUEST_KEY
from raftdjango.ops.api.authentication import Monitor, PeerUser

if TYPE_CHECKING:
    from rest_framework.request import Request


class IsStaffOrPeer(BasePermission):
    """Allows peers, monitoring clients and staff users, or any client if the node has no secret.

    A node without a secret listens only on the loopback interface, and its `messages` endpoint
    already trusts every local client. Requiring a password for reads would add no protection, and
    would force developers to create a user before they could view the status.
    """

    message = (
        "This endpoint is available only to staff users, peer nodes and clients that provide the "
        "MONITORING_TOKEN."
    )

    def has_permission(self, request: Request, view: Any) -> bool:
        """Return whether the client may read the node's status."""
        if not request.META[REQUEST_KEY].settings.secret:
            return True
        user = request.user
        if user is None:
            raise NotAuthenticated(self.message)
        return isinstance(user, PeerUser | Monitor) or bool(user.is_staff)
