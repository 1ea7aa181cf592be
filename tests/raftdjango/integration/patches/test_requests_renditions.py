"""A GET request's lookups of Wagtail's renditions cause no conflict.

`Booking` stands in for the rendition model. `tests/system/init` repeats this with real Wagtail.
"""

from __future__ import annotations

import sys
from unittest import mock

import pytest
from django.apps import apps
from django.db import connection
from django.db.models.signals import pre_save
from django.http import HttpResponse
from django.urls import path

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import create, has_lock, meanwhile
from tests.support.backend.models import Account, Booking, Tag

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.urls(__name__)]


def gallery(request):
    image = Account.objects.get()
    if "joined" in request.GET:
        Account.objects.filter(booking__note="small").exists()
    assert not list(image.booking_set.filter(note="small"))
    meanwhile(lambda: image.booking_set.create(note="small"))
    _, created = image.booking_set.get_or_create(note="small")
    return HttpResponse(str(created))


def store_slowly(request):
    def store_file(**kwargs):
        pre_save.disconnect(store_file)
        meanwhile(lambda: Tag.objects.create(slug="small"))

    pre_save.connect(store_file)
    _, created = Tag.objects.get_or_create(slug="small")
    return HttpResponse(str(created))


def resize(request):
    image = Account.objects.get()
    was_locked = has_lock()
    Booking.objects.bulk_create([Booking(account=image, note="small")], ignore_conflicts=True)
    return HttpResponse(str(was_locked))


urlpatterns = [path("", gallery), path("resize", resize), path("slowly", store_slowly)]


@pytest.fixture(autouse=True)
def wagtail(monkeypatch):
    images = mock.Mock()
    images.get_image_model().get_rendition_model.return_value = Booking
    monkeypatch.setitem(sys.modules, "wagtail.images", images)
    is_installed = apps.is_installed
    monkeypatch.setattr(
        apps, "is_installed", lambda name: name == "wagtail.images" or is_installed(name)
    )
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", value=True)
    create("image")


def test_visitor_gets_the_rendition_that_another_has_created(client):
    assert client.get("/").content == b"False"
    assert Booking.objects.count() == 1


def test_another_visitor_can_create_the_rendition_while_its_file_is_stored(client):
    sys.modules["wagtail.images"].get_image_model().get_rendition_model.return_value = Tag
    assert client.get("/slowly").content == b"False"


def test_embeds_are_treated_like_renditions(client, monkeypatch):
    monkeypatch.setitem(sys.modules, "wagtail.embeds.models", mock.Mock(Embed=Booking))
    with mock.patch.object(apps, "is_installed", lambda name: name == "wagtail.embeds"):
        assert client.get("/").content == b"False"


def test_new_rendition_does_not_make_later_visitors_take_turns(client):
    assert [client.get("/resize").content for _ in range(2)] == [b"False"] * 2


@pytest.mark.parametrize(("method", "url"), [("POST", "/"), ("GET", "/?joined")])
def test_other_reads_are_still_replayed(client, method, url):
    with pytest.raises(TransactionConflict):
        client.generic(method, url)
