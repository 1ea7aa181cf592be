"""The HTTP API for uploading, downloading and deleting files.

A file's id is its name in the storage, so this application needs no model. This avoids keeping
rows and files in separate databases, where a row could be committed without its file or reach a
node later than the file.
"""

from __future__ import annotations

import errno
import re
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from django.core.files.storage import default_storage
from rest_framework import exceptions, parsers, serializers
from rest_framework.response import Response

from demo_site.api import Endpoint, StrictSerializer, TooLarge, form_to_dict, validate_data
from raftdjango.storage import serve

if TYPE_CHECKING:
    from django.http.response import HttpResponseBase
    from rest_framework.request import Request

EXTENSION_PATTERN = r"(\.[a-z0-9]{1,10})?"
"""Matches a file id's optional extension, from which `serve()` derives the content type."""


class UploadSerializer(StrictSerializer):
    file = serializers.FileField(allow_empty_file=True)


class UploadView(Endpoint):
    """Stores an uploaded file and responds once a majority of the nodes have saved it."""

    parser_classes = (parsers.MultiPartParser,)

    def post(self, request: Request) -> Response:
        form: Any = request.data
        # If the request has no body, `request.data` is an empty dict instead of a QueryDict.
        fields = form_to_dict(form) if form else form
        file = validate_data(UploadSerializer, fields)["file"]
        extension = "".join(re.findall(rf"{EXTENSION_PATTERN}\Z", file.name.lower()))
        try:
            file_id = default_storage.save(uuid4().hex + extension, file)
        except OSError as error:
            if error.errno == errno.EFBIG:
                raise TooLarge(f"{error.strerror}.") from None
            raise
        url = request.build_absolute_uri(default_storage.url(file_id))
        return Response({"id": file_id, "size": file.size}, status=201, headers={"Location": url})


class FileView(Endpoint):
    """Serves or deletes a file. Downloads support range requests and ETags."""

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        super().initial(request, *args, **kwargs)
        if not re.fullmatch(rf"[0-9a-f]{{32}}{EXTENSION_PATTERN}", kwargs["file_id"]):
            raise exceptions.ParseError(
                "The file id is invalid. Use the id that was returned when the file was uploaded."
            )

    def get(self, request: Request, file_id: str) -> HttpResponseBase:
        return serve(request, file_id, max_age=3600)

    def delete(self, request: Request, file_id: str) -> Response:
        if not default_storage.exists(file_id):
            raise exceptions.NotFound("The file does not exist.")
        default_storage.delete(file_id)
        return Response(status=204)
