"""Makes Django store large request bodies and uploads on the data disk instead of in `/tmp`.

A default for `FILE_UPLOAD_TEMP_DIR` would not be enough. The ASGI handler ignores that setting, and
nothing would stop a visitor from filling the databases' disk.
"""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import ExitStack
from functools import wraps
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from django.conf import settings

from raftdjango.utils.files.body_budget import MEMORY_BYTES, BodyTooLarge, body_factory
from raftdjango.utils.files.scratch import UPLOAD_PREFIX, remove_leftovers
from raftdjango.utils.files.temporary import DiskFull, SpooledBody, check_space, temporary_directory

if TYPE_CHECKING:
    from collections.abc import Callable


def relocate_upload(initialize: Callable[..., None]) -> Callable[..., None]:
    """Wrap `TemporaryUploadedFile.__init__()` to replace the empty file that it creates."""

    @wraps(initialize)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        if settings.FILE_UPLOAD_TEMP_DIR:
            return
        original = Path(self.file.name)
        directory = temporary_directory()
        if directory == original.parent:
            return
        remove_leftovers()
        try:
            replacement = tempfile.NamedTemporaryFile(  # noqa: SIM115 - closed with the upload
                prefix=UPLOAD_PREFIX, suffix="".join(original.suffixes), dir=directory
            )
        except OSError:  # For example, the prefix can make the name too long.
            return
        self.file.close()
        self.file = replacement

    return wrapper


def check_upload_space(receive_data_chunk: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the upload handler's method so that it leaves the databases' reserved space free."""

    @wraps(receive_data_chunk)
    def wrapper(self: Any, raw_data: bytes, start: int) -> Any:
        # A subclass of the handler may write to another kind of file.
        if hasattr(self.file, "temporary_file_path"):
            directory = Path(self.file.temporary_file_path()).parent
            try:
                check_space(directory, len(raw_data), is_chunk=True)
            except DiskFull:
                self.file.close()  # Django would leave the file to the garbage collector.
                raise
        return receive_data_chunk(self, raw_data, start)

    return wrapper


def relocate_body(read_body: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `ASGIHandler.read_body()` so that the data goes to a `SpooledBody`."""

    @wraps(read_body)
    async def wrapper(self: Any, receive: Callable[[], Any]) -> IO[bytes]:
        create_body = body_factory.get()
        memory_bytes = MEMORY_BYTES if create_body else settings.FILE_UPLOAD_MAX_MEMORY_SIZE
        errors: list[DiskFull | BodyTooLarge] = []

        async def receive_and_store() -> dict[str, Any]:
            message = dict(await receive())
            data = message.pop("body", b"")
            if errors:
                # Discard the rest. With unread data, a proxy would not get the error response.
                return message
            try:
                if body.tell() + len(data) > memory_bytes:
                    await asyncio.to_thread(body.write, data)
                else:
                    body.write(data)
            except (DiskFull, BodyTooLarge) as error:
                errors.append(error)
                body.close()
            return message

        with ExitStack() as on_failure:
            body = create_body() if create_body else SpooledBody(memory_bytes)
            on_failure.callback(body.close)
            empty_file = await read_body(self, receive_and_store)
            empty_file.close()
            if errors:
                raise errors.pop()
            body.seek(0)
            on_failure.pop_all()
        return body

    return wrapper
