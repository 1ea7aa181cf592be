"""A storage that downloads through a temporary file in the same way as django-storages."""

import shutil
from tempfile import SpooledTemporaryFile

from django.conf import settings
from django.core.files import File
from django.core.files.storage import FileSystemStorage, Storage


class Download(File):
    def __init__(self, path):
        self.size = path.stat().st_size
        self._path = path
        self._spool = None

    @property
    def file(self):
        if self._spool is None:
            self._spool = SpooledTemporaryFile(1, dir=settings.FILE_UPLOAD_TEMP_DIR)  # noqa: SIM115
            with self._path.open("rb") as source:
                shutil.copyfileobj(source, self._spool)
            self._spool.seek(0)
        return self._spool

    def close(self):
        if self._spool is not None:
            self._spool.close()


class Bucket(Storage):
    def __init__(self, root):
        self._root = root
        self._files = FileSystemStorage(root)
        for method in ("delete", "exists", "listdir", "size"):
            setattr(self, method, getattr(self._files, method))

    def _save(self, name, content):
        # A bucket never shows an incomplete file.
        partial = self._root / self._files.save("partial", content)
        (self._root / name).parent.mkdir(parents=True, exist_ok=True)
        partial.rename(self._root / name)
        return name

    def _open(self, name, mode):
        return Download(self._root / name)
