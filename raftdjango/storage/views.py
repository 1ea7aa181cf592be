"""A view that serves `ReplicatedStorage` files and supports range and conditional requests."""

from __future__ import annotations

import mimetypes
import posixpath
import re
from http import HTTPStatus
from typing import IO, TYPE_CHECKING

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured, SuspiciousFileOperation
from django.core.files.storage import storages
from django.http import Http404, HttpResponse, StreamingHttpResponse
from django.utils.cache import get_conditional_response
from django.utils.http import content_disposition_header, http_date
from django.views.decorators.http import require_safe

from raftdjango.storage.backend import bucket_of
from raftdjango.storage.bucket import CHUNK_BYTES

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from django.http import HttpRequest, HttpResponseBase

INLINE_TYPES = re.compile(
    r"image/(png|jpeg|gif|webp|avif|bmp|x-icon|vnd\.microsoft\.icon)|(audio|video|font)/[\w.-]+"
    r"|application/pdf|text/(plain|vtt)"
)
"""Content types that are safe to display inline. They cannot run scripts in the site's origin."""
SVG_TYPE = "image/svg+xml"
"""SVG files can contain scripts, so they are served as attachments.

They keep their content type so that they still work in `<img>` tags, where scripts never run.
"""
EXTRA_TYPES = {".webp": "image/webp", ".avif": "image/avif", ".vtt": "text/vtt"}
"""Content types that Python 3.11 recognizes only if the system's MIME database lists them."""
RANGE_PATTERN = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})")


@require_safe
def serve(
    request: HttpRequest, path: str, storage: str = "default", max_age: int = 0
) -> HttpResponseBase:
    """Serve the file `path` from `STORAGES[storage]`, without any access control.

    Browsers may cache the file for `max_age` seconds before revalidating it. Shared caches must
    not store it, because they would bypass the caller's permission check.
    """
    bucket = bucket_of(storages[storage])
    if bucket is None:
        raise ImproperlyConfigured(f"STORAGES[{storage!r}] is not a ReplicatedStorage.")
    try:
        file = bucket.find(path)
    except (FileNotFoundError, IsADirectoryError, SuspiciousFileOperation):
        file = None
    # Reject non-canonical paths such as "a/../private/b", which could bypass URL-based access
    # rules for a directory.
    if file is None or file.name != path:
        raise Http404("The requested file does not exist.")
    etag = f'"{file.sha256}"'
    response: HttpResponseBase | None = get_conditional_response(request, etag, int(file.modified))
    if response is None:
        requested_range = _requested_range(request, etag, file.size)
        response = _build_response(request, bucket.read(file), requested_range, file.size)
        if response.status_code != HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:
            _set_content_headers(response, file.name)
    response["ETag"] = etag
    response["Last-Modified"] = http_date(file.modified)
    response["Cache-Control"] = f"private, {freshness_directive(max_age)}"
    return response


def freshness_directive(max_age: int) -> str:
    """Return the `Cache-Control` directive that requires revalidation after `max_age` seconds."""
    return f"max-age={max_age}" if max_age else "no-cache"


def _requested_range(request: HttpRequest, etag: str, size: int) -> range | None:
    """Return the requested byte range, or None to serve the whole file.

    Only a single range is supported. Any other `Range` header is ignored, as permitted by
    RFC 9110, section 14.2. An empty result means that the range cannot be satisfied.
    """
    match = RANGE_PATTERN.fullmatch(request.headers.get("Range", ""))
    if match is None or request.method != "GET" or request.headers.get("If-Range", etag) != etag:
        return None
    first, last = match.groups()
    return _resolve_range(first, last, size)


def _resolve_range(first: str, last: str, size: int) -> range | None:
    """Convert the bounds of `bytes=FIRST-LAST`, either of which may be empty, to a range."""
    if not first:
        if not last or not size:
            return None
        suffix_length = int(last)
        return range(max(0, size - suffix_length), size)
    if not last:
        return range(int(first), size)
    if int(last) < int(first):
        return None
    return range(int(first), min(int(last) + 1, size))


def _build_response(
    request: HttpRequest, content: IO[bytes], requested_range: range | None, size: int
) -> HttpResponseBase:
    if requested_range is not None and not requested_range:
        return HttpResponse(status=416, headers={"Content-Range": f"bytes */{size}"})
    byte_range = range(size) if requested_range is None else requested_range
    chunks = _iter_chunks(content, range(0) if request.method == "HEAD" else byte_range)
    # Under ASGI, Django reads a synchronous iterator into memory before sending anything. Check
    # for `scope` instead of using isinstance(), so that Django REST framework's `Request` wrapper
    # is detected too.
    is_asgi = hasattr(request, "scope")
    response = StreamingHttpResponse(_iter_async(chunks) if is_asgi else chunks)
    response["Content-Length"] = len(byte_range)
    response["Accept-Ranges"] = "bytes"
    if requested_range is not None:
        response.status_code = HTTPStatus.PARTIAL_CONTENT
        response["Content-Range"] = f"bytes {byte_range.start}-{byte_range.stop - 1}/{size}"
        # Prevent `GZipMiddleware` from compressing the body, which would invalidate the range.
        response["Content-Encoding"] = "identity"
    return response


def _iter_chunks(content: IO[bytes], byte_range: range) -> Iterator[bytes]:
    content.seek(byte_range.start)
    for start in byte_range[::CHUNK_BYTES]:
        yield content.read(min(CHUNK_BYTES, byte_range.stop - start))


async def _iter_async(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    read = sync_to_async(lambda: next(chunks, b""))
    while chunk := await read():
        yield chunk


def _set_content_headers(response: HttpResponseBase, name: str) -> None:
    """Set the content headers so that an uploaded file cannot run scripts in the site's origin."""
    content_type = _guess_content_type(name)
    is_inline = bool(INLINE_TYPES.fullmatch(content_type))
    if is_inline and content_type.startswith("text/"):
        content_type += "; charset=utf-8"
    elif not is_inline and content_type != SVG_TYPE:
        content_type = "application/octet-stream"
    response["Content-Type"] = content_type
    response["X-Content-Type-Options"] = "nosniff"
    filename = re.sub(r"[\x00-\x1f\x7f]", "_", posixpath.basename(name))
    disposition = content_disposition_header(as_attachment=not is_inline, filename=filename)
    response["Content-Disposition"] = disposition  # type: ignore[assignment]
    if not is_inline:
        response["Content-Security-Policy"] = (
            "sandbox; default-src 'none'; style-src 'unsafe-inline'"
        )


def _guess_content_type(name: str) -> str:
    """Return the content type for a file name, or "" for unknown types and compressed files."""
    extension = posixpath.splitext(name)[1]
    guessed_type, encoding = mimetypes.guess_type(f"file{extension}")
    if encoding:
        return ""
    return EXTRA_TYPES.get(extension.lower(), guessed_type or "")
