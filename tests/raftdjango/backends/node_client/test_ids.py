from __future__ import annotations

from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.backends.node_client import ids as id_module


def two_ids(request):
    return HttpResponse(id_module.proposal_ids.next() + id_module.proposal_ids.next())


urlpatterns = [path("", two_ids)]


def test_ids_sort_by_time_and_never_repeat_whatever_the_clock_does(monkeypatch):
    clock = iter([10, 20, 30, 30, 30, 10])
    monkeypatch.setattr(id_module, "time", SimpleNamespace(time_ns=lambda: next(clock)))
    first, second = id_module.ProposalIds(), id_module.ProposalIds()
    ids = [generator.next() for generator in (first, second, first, second, first, first)]
    assert ids[0] < ids[1] < ids[2]
    assert len(set(ids)) == 6


@pytest.mark.urls(__name__)
def test_ids_identify_their_request(settings):
    settings.MIDDLEWARE = []
    responses = [get("/") for get in [Client().get, async_to_sync(AsyncClient().get)] * 2]
    ids = [
        part for response in responses for part in (response.content[:24], response.content[24:])
    ]
    ids.append(id_module.proposal_ids.next())
    origins = [proposal_id[id_module.ORIGIN_SLICE] for proposal_id in ids]
    assert list(map(origins.index, origins)) == [0, 0, 2, 2, 4, 4, 6, 6, 8]
    assert len({proposal_id[id_module.PROCESS_ID_SLICE] for proposal_id in ids}) == 1
