"""`PublicFilesMiddleware` serves the files under the public prefixes, and no others."""

import pytest
from asgiref.sync import async_to_sync
from django.core.files.base import ContentFile
from django.core.files.storage import storages
from django.http import HttpResponse
from django.test import AsyncClient
from django.urls import re_path

from raftdjango.consistency import local
from raftdjango.integration.checks.storages import check_public_files
from raftdjango.testing.faults import failed_wait, inject
from tests.raftdjango.storage.conftest import file_tables

__all__ = ["file_tables"]
pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(databases=["default", "other"]),
    pytest.mark.usefixtures("file_tables"),
]
MIDDLEWARE = "raftdjango.middleware.PublicFilesMiddleware"
NAMES = ["pub/a.txt", "pub/b/ü %41?.txt", "public/a.txt", "pub.txt", "invoices/1.txt"]

urlpatterns = [re_path("", lambda request: HttpResponse("view", status=418))]


def config(**options):
    backend = "raftdjango.storage.ReplicatedStorage"
    return {"BACKEND": backend, "OPTIONS": {"database": "other", **options}}


@pytest.fixture(autouse=True)
def site(settings):
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = [MIDDLEWARE]
    settings.MEDIA_URL = "/media/"
    settings.STORAGES = {"default": config(public_prefixes=["pub"])}
    for name in NAMES:
        storages["default"].save(name, ContentFile(name.encode()))


@pytest.fixture(params=["wsgi", "asgi"])
def get(request, client):
    """A function that returns the body of the response to a URL."""

    async def get_async(url):
        response = await AsyncClient().get(url)
        if not response.streaming:
            return response.content.decode()
        return b"".join([chunk async for chunk in response.streaming_content]).decode()

    if request.param == "asgi":
        return async_to_sync(get_async)
    return lambda url: client.get(url).getvalue().decode()


def test_a_public_file_is_served_at_its_url(get):
    assert get(storages["default"].url("pub/a.txt")) == "pub/a.txt"


def test_a_shared_cache_may_store_a_public_file(client, monkeypatch):
    monkeypatch.setattr(f"{MIDDLEWARE}.max_age_s", 60)
    assert client.get("/media/pub/a.txt")["Cache-Control"] == "max-age=60"


def test_a_name_is_decoded_once(client):
    assert client.get(storages["default"].url(NAMES[1])).getvalue().decode() == NAMES[1]


def test_all_other_requests_reach_the_views(get):
    names = [
        *("public/a.txt", "pub.txt", "invoices/1.txt", "pub", "pub/", "pub/b", "pub/missing", ""),
        *("pub/../invoices/1.txt", "pub/%2e%2e/invoices/1.txt", "pub/..%2Finvoices/1.txt"),
        *("pub/%252e%252e/invoices/1.txt", "pub/..%5Cinvoices%5C1.txt", "pub//a.txt", "/pub/a.txt"),
        *("pub/./a.txt", "pub/a.txt/", "PUB/a.txt", "pub/a.txt%00", "pub/%ff", "pub/" + "x" * 2000),
    ]
    urls = ["/pub/a.txt", "/mediapub/a.txt", *(f"/media/{name}" for name in names)]
    assert [url for url in urls if get(url) != "view"] == []


def test_nothing_is_public_by_default(get, settings):
    settings.STORAGES = {"default": config()}
    assert get("/media/pub/a.txt") == "view"


def test_only_get_and_head_are_answered(client):
    assert client.head("/media/pub/a.txt")["Content-Length"] == "9"
    assert client.post("/media/pub/a.txt").content == b"view"


def test_each_storage_has_its_own_prefixes_and_url(get, settings):
    logos = config(bucket="logos", base_url="https://cdn.example/our logos", public_prefixes=["/"])
    settings.STORAGES = {**settings.STORAGES, "logos": logos}
    storages["logos"].save("a.txt", ContentFile(b"logo"))
    assert get("/our%20logos/a.txt") == "logo"
    assert get("/our%20logos/invoices/1.txt") == "view"
    assert get("/media/a.txt") == "view"


def test_public_file_is_served_under_a_script_prefix(client, settings):
    settings.MEDIA_URL = "/shop/media/"
    assert client.get("/media/pub/a.txt", SCRIPT_NAME="/shop").getvalue() == b"pub/a.txt"


def test_without_a_majority_a_file_is_served_only_to_local_readers(client, get):
    with inject(failed_wait, times=None, using="other"):
        client.raise_request_exception = False
        response = client.get("/media/pub/a.txt")
        assert (response.status_code, response["Retry-After"]) == (503, "5")
        with local():
            assert get("/media/pub/a.txt") == "pub/a.txt"


def check_ids():
    return [message.id.removeprefix("raftdjango.") for message in check_public_files()]


@pytest.mark.parametrize("prefixes", ["pub/", [""], ["/media/pub/"], ["../a"], ["."], [None], True])
def test_invalid_prefixes_are_an_error(settings, prefixes):
    settings.STORAGES = {"default": config(public_prefixes=prefixes)}
    assert check_ids() == ["E071"]


def test_an_incomplete_setup_is_reported(settings):
    assert check_ids() == []
    settings.STORAGES = {"default": config(public_prefixes=["/"])}
    settings.MEDIA_URL = ""
    assert check_ids() == ["E072"]
    settings.MEDIA_URL = "/media/"
    settings.MIDDLEWARE = []
    assert check_ids() == ["W071"]
    settings.MIDDLEWARE = [MIDDLEWARE]
    settings.STORAGES = {"default": config()}
    assert check_ids() == []
