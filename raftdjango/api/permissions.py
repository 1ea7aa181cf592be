"""Decides who may read a node's status and metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rest_framework.exceptions import NotAuthenticated
from rest_framework.permissions import BasePermission

from raftdjango.api.authentication import Monitor, PeerUser
from raftdjango.node.link.http.server import REQUEST_KEY

if TYPE_CHECKING:
    from rest_framework.request import Request


class IsStaffOrPeer(BasePermission):
    """Allows peers, monitoring and staff users, or every client if the node has no secret.

    A node without a secret listens on loopback only, and its `messages` endpoint trusts every
    client there. A password for reading would protect nothing more, and developers would have to
    create a user before they could look at the status.
    """

    message = "Only staff of this site, a peer, or a client with the MONITORING_TOKEN may ask this."

    def has_permission(self, request: Request, view: Any) -> bool:
        """Return whether the request may read the node's status."""
        if not request.META[REQUEST_KEY].settings.secret:
            return True
        user = request.user
        if user is None:
            raise NotAuthenticated(self.message)
        return isinstance(user, PeerUser | Monitor) or bool(user.is_active and user.is_staff)
