"""Middleware that serves the public files of each `ReplicatedStorage`. No URL pattern is needed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar
from urllib.parse import unquote, urlsplit

from asgiref.sync import sync_to_async
from django.core.files.storage import storages
from django.http import Http404

from raftdjango.conf import aliases_with_public_prefixes
from raftdjango.middleware.base import Middleware
from raftdjango.storage import serve
from raftdjango.storage.backend import public_prefixes_of
from raftdjango.storage.views import freshness_directive

if TYPE_CHECKING:
    from django.http import HttpRequest
    from django.http.response import HttpResponseBase


class PublicFilesMiddleware(Middleware):
    """Handles GET and HEAD requests for files under a storage's `public_prefixes`.

    All other requests, including requests for public files that do not exist, are passed on to the
    project's views.
    """

    max_age_s: ClassVar[int] = 0
    """Number of seconds for which browsers may cache a file before revalidating it."""

    def __call__(self, request: HttpRequest) -> Any:
        """Serve the requested public file if it exists, and otherwise pass the request on."""
        if self._async:
            return self._call_async(request)
        response = self._serve(request, _candidate_files(request))
        return self.get_response(request) if response is None else response

    async def _call_async(self, request: HttpRequest) -> HttpResponseBase:
        response: HttpResponseBase | None = None
        if candidates := _candidate_files(request):
            response = await sync_to_async(self._serve)(request, candidates)
        return await self.get_response(request) if response is None else response

    def _serve(self, request: HttpRequest, candidates: dict[str, str]) -> HttpResponseBase | None:
        for alias, name in candidates.items():
            try:
                response = serve(request, name, storage=alias)
            except Http404:
                continue
            # Unlike a private file, this file may be stored by a shared cache.
            response["Cache-Control"] = freshness_directive(self.max_age_s)
            return response
        return None


def _candidate_files(request: HttpRequest) -> dict[str, str]:
    """Return the public file names that the request path may refer to, keyed by storage alias."""
    if request.method not in {"GET", "HEAD"}:
        return {}
    candidates = {}
    for alias in aliases_with_public_prefixes():
        storage = storages[alias]
        # The base URL must be read during a request rather than at startup, because Django adds the
        # script prefix to a relative `MEDIA_URL` when the setting is first accessed.
        base_path = unquote(urlsplit(storage.url("")).path) or "/"
        name = request.path.removeprefix(base_path)
        if request.path.startswith(base_path) and name in public_prefixes_of(storage):
            candidates[alias] = name
    return candidates
