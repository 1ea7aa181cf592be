"""Tests of the Celery admin pages, and of the system check of the broker."""

from __future__ import annotations

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.test import Client, RequestFactory, TestCase

from raftdjango.celery.models import Message
from raftdjango.locks import HeldLock
from raftdjango.models import LockPlace

pytestmark = pytest.mark.extended


class TestAdmin(TestCase):
    def setUp(self) -> None:
        self.client = Client()
        self.client.force_login(User.objects.create_superuser("root"))

    def test_the_admin_shows_the_locks_holder(self) -> None:
        for _ in range(2):
            HeldLock("celery beat", using="default", lease_s=9).join()
        page = self.client.get("/admin/raftdjango/lockplace/")
        self.assertContains(page, "celery beat", 2)
        self.assertContains(page, 'alt="True"', 1)
        self.assertContains(page, 'alt="False"', 1)
        assert self.client.get("/admin/raftdjango/lockplace/add/").status_code == 403

    def test_a_concurrent_request_does_not_change_who_is_shown_as_the_holder(self) -> None:
        for _ in range(2):
            HeldLock("celery beat", using="default", lease_s=9).join()
        model_admin = admin.site.get_model_admin(LockPlace)
        request = RequestFactory().get("/")
        slots = list(model_admin.get_queryset(request))
        LockPlace.objects.filter(pk=slots[0].pk).delete()
        (later_slot,) = model_admin.get_queryset(request)
        assert [model_admin.holds_lock(slot) for slot in slots] == [True, False]
        assert model_admin.holds_lock(later_slot)

    def test_the_admin_shows_unsent_tasks_with_the_reason(self) -> None:
        Message.objects.create(
            task="shop.charge", task_id="7", signature="{}", error="no such queue"
        )
        page = self.client.get("/admin/raftdjango_celery/message/")
        self.assertContains(page, "shop.charge")
        self.assertContains(page, "no such queue")

    def test_send_again_needs_more_than_the_right_to_view(self) -> None:
        chosen, _ = (Message.objects.create(task="t", error=error) for error in ("one", "other"))
        form = {"action": "send_again", "_selected_action": chosen.pk}
        viewer = User.objects.create_user("viewer", is_staff=True)
        viewer.user_permissions.add(Permission.objects.get(codename="view_message"))
        other = Client()
        other.force_login(viewer)
        other.post("/admin/raftdjango_celery/message/", form)
        assert [message.error for message in Message.objects.all()] == ["one", "other"]
        page = self.client.post("/admin/raftdjango_celery/message/", form, follow=True)
        self.assertContains(page, "will try to send 1 task again")
        assert [message.error for message in Message.objects.all()] == ["", "other"]
