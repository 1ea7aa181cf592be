"""A GET request's lookups of Wagtail's renditions cause no conflict.

`Booking` stands in for the rendition model. `tests/system/init` repeats this with real Wagtail.
"""

from __future__ import annotations

import sys
from unittest import mock

import pytest
from django.apps import apps
from django.db import connection
from django.http import HttpResponse
from django.urls import path

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import create, meanwhile
from tests.support.backend.models import Account, Booking

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.urls(__name__)]


def gallery(request):
    image = Account.objects.get()
    if "joined" in request.GET:
        Account.objects.filter(booking__note="small").exists()
    assert not list(image.booking_set.filter(note="small"))
    meanwhile(lambda: image.booking_set.create(note="small"))
    _, created = image.booking_set.get_or_create(note="small")
    return HttpResponse(str(created))


urlpatterns = [path("", gallery)]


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


@pytest.mark.parametrize(("method", "url"), [("POST", "/"), ("GET", "/?joined")])
def test_other_reads_are_still_replayed(client, method, url):
    with pytest.raises(TransactionConflict):
        client.generic(method, url)
