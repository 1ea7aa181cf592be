"""The HTTP API of files.

A file's id is its name in the storage. So there is no model, whose row would be in another
database, and could be committed without the file or reach a machine after it.
"""

from __future__ import annotations

import errno
import re
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from django.core.files.storage import default_storage
from rest_framework import exceptions, parsers, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, Strict, TooLarge, fields_of, validated
from raftdjango.storage import serve

if TYPE_CHECKING:
    from django.http.response import HttpResponseBase
    from rest_framework.request import Request

SUFFIX = r"(\.[a-z0-9]{1,10})?"
"""An id ends as the file's name did, since that tells `serve` the content type."""


class Upload(Strict):
    file = serializers.FileField(allow_empty_file=True)


class Files(Endpoint):
    """Stores a file, and answers once a majority of the machines has it."""

    parser_classes = (parsers.MultiPartParser,)

    def post(self, request: Request) -> Response:
        form: Any = request.data
        file = validated(Upload, form and fields_of(form))["file"]  # No body gives a plain dict.
        suffix = "".join(re.findall(rf"{SUFFIX}\Z", file.name.lower()))
        try:
            file_id = default_storage.save(uuid4().hex + suffix, file)
        except OSError as error:
            if error.errno == errno.EFBIG:
                raise TooLarge(f"{error.strerror}.") from None
            raise
        url = request.build_absolute_uri(default_storage.url(file_id))
        return Response({"id": file_id, "size": file.size}, status=201, headers={"Location": url})


class File(Endpoint):
    """Serves a file, with ranges and ETags, or deletes it."""

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        super().initial(request, *args, **kwargs)
        if not re.fullmatch(rf"[0-9a-f]{{32}}{SUFFIX}", kwargs["file_id"]):
            raise exceptions.ParseError("This is no file id. Use the one that the upload returned.")

    def get(self, request: Request, file_id: str) -> HttpResponseBase:
        return serve(request, file_id, max_age=3600)

    def delete(self, request: Request, file_id: str) -> Response:
        if not default_storage.exists(file_id):
            raise exceptions.NotFound("There is no such file.")
        default_storage.delete(file_id)
        return Response(status=204)
