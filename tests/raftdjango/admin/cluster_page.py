"""Helpers that visit the admin's cluster page as an operator."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from django.contrib.auth.models import Permission, User
from django.test import TestCase

from raftdjango.ops.health.overview import Overview
from tests.raftdjango.admin.statuses import status

PAGE = "/admin/raftdjango/cluster/"


@contextmanager
def cluster_is(default: dict[str, Any], local_problem: str = "") -> Iterator[None]:
    """Make the page show this status for `default`, and a healthy status for `other`."""

    def overview(alias: str) -> Overview:
        if alias == "default":
            return Overview(alias, default, "n1", local_problem)
        return Overview(alias, status(), "n1")

    with (
        mock.patch("raftdjango.admin.views.get_overview", overview),
        mock.patch("raftdjango.admin.context.get_overview", overview),
        mock.patch("raftdjango.admin.context.activity_context", return_value={}),
    ):
        yield


def text_of(html: str) -> str:
    return re.sub(r"\s+", " ", re.sub(r"<[^>]*>", " ", html))


class OperatorTestCase(TestCase):
    permissions = ("view_cluster",)

    def setUp(self) -> None:
        self.user = User.objects.create_user("olivia", is_staff=True)
        self.allow(*self.permissions)
        self.client.force_login(self.user)
        self.enterContext(cluster_is(status()))

    def allow(self, *names: str) -> None:
        self.user.user_permissions.set(Permission.objects.filter(codename__in=names))

    def page(self, shown: dict[str, Any], local_problem: str = "") -> str:
        """Return the page of the database `default`."""
        with cluster_is(shown, local_problem):
            response = self.client.get(PAGE, {"database": "default"})
        assert response.status_code == 200
        return response.content.decode()
