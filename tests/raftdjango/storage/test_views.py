"""`serve` handles range and conditional requests, and keeps uploads from running scripts."""

import pytest
from asgiref.sync import async_to_sync
from django.core.files.base import ContentFile
from django.http import Http404
from django.middleware.gzip import GZipMiddleware
from django.test import AsyncRequestFactory
from rest_framework.request import Request

from raftdjango.storage import serve, views

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(databases=["default", "other"]),
    pytest.mark.usefixtures("file_tables"),
]
DATA = b"0123456789abcdefghij"


@pytest.fixture
def get(storage, rf, monkeypatch):
    monkeypatch.setattr(views, "CHUNK_BYTES", 7)
    storage.save("dir/film.mp4", ContentFile(DATA))

    def get(name="dir/film.mp4", method="get", **headers):
        request = getattr(rf, method)("/", headers={"accept-encoding": "gzip", **headers})
        if "range" not in headers:
            return serve(request, name)
        return GZipMiddleware(lambda request: serve(request, name))(request)

    return get


@pytest.mark.parametrize(
    ("wanted", "first", "last"),
    [
        ("0-0", 0, 0),
        ("3-17", 3, 17),
        ("5-", 5, 19),
        ("-3", 17, 19),
        ("-99", 0, 19),
        ("8-99", 8, 19),
    ],
)
def test_range_request_returns_partial_content(get, wanted, first, last):
    response = get(range=f"bytes={wanted}")
    assert (response.status_code, response.getvalue()) == (206, DATA[first : last + 1])
    assert response["Content-Range"] == f"bytes {first}-{last}/20"
    assert response["Content-Length"] == str(last + 1 - first)


@pytest.mark.parametrize(
    ("wanted", "status"),
    [
        ("20-", 416),
        ("-0", 416),
        ("5-2", 200),
        ("-", 200),
        ("1-2,4-5", 200),
        ("9" * 5000 + "-", 200),
    ],
    ids=lambda value: str(value)[:9],
)
def test_unsatisfiable_range_is_416_and_unsupported_range_is_ignored(get, wanted, status):
    assert get(range=f"bytes={wanted}").status_code == status


def test_conditional_requests_follow_the_files_content(get, storage):
    whole = get()
    etag = whole["ETag"]
    assert (whole.getvalue(), whole["Content-Length"]) == (DATA, "20")
    assert (get(method="head").getvalue(), get(method="head")["Content-Length"]) == (b"", "20")
    assert get(if_none_match=etag).status_code == 304
    assert get(range="bytes=1-", if_range=etag).status_code == 206
    with storage.open("dir/film.mp4", "wb") as file:
        file.write(DATA[::-1])
    assert get(if_none_match=etag).getvalue() == DATA[::-1]
    assert get(range="bytes=1-", if_range=etag).status_code == 200
    assert get(method="post").status_code == 405


@pytest.mark.parametrize(
    ("name", "kind", "disposition"),
    [
        ("a.PNG", "image/png", "inline"),
        ("a.webp", "image/webp", "inline"),
        ("a.txt", "text/plain; charset=utf-8", "inline"),
        ("a.svg", "image/svg+xml", "attachment"),
        *(
            (name, "application/octet-stream", "attachment")
            for name in ("a.html", "a.js", "a.xml", "a", "a.txt.gz", "data:image/png,", 'a"\nb')
        ),
    ],
)
def test_only_safe_content_types_are_served_inline(get, storage, name, kind, disposition):
    response = get(storage.save(name, ContentFile(b"<script>")))
    assert response["Content-Type"] == kind
    assert response["Content-Disposition"].startswith(disposition)
    assert response["X-Content-Type-Options"] == "nosniff"
    assert disposition == "inline" or "sandbox" in response["Content-Security-Policy"]


@pytest.mark.parametrize("name", ["missing", "dir", "", "../x", "a\0"])
def test_missing_or_invalid_name_is_404(get, name):
    with pytest.raises(Http404):
        get(name)


@pytest.mark.parametrize("directory", ["./dir/", "dir\\", "dir//", "public/../dir/"])
def test_non_canonical_path_is_404(get, directory):
    with pytest.raises(Http404):
        get(f"{directory}film.mp4")


@pytest.mark.parametrize("wrapped", [False, True])
def test_under_asgi_the_file_is_streamed(get, wrapped):
    request = AsyncRequestFactory().get("/")
    response = serve(Request(request) if wrapped else request, "dir/film.mp4")

    async def chunks():
        return [chunk async for chunk in response]

    assert response.is_async
    assert async_to_sync(chunks)() == [DATA[:7], DATA[7:14], DATA[14:]]


def test_a_shared_cache_may_not_store_the_file(get, rf):
    assert get()["Cache-Control"] == "private, no-cache"
    for headers in ({}, {"range": "bytes=1-2"}, {"if-none-match": get()["ETag"]}):
        response = serve(rf.get("/", headers=headers), "dir/film.mp4", max_age=3600)
        assert response["Cache-Control"] == "private, max-age=3600"
