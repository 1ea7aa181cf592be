"""A storage that behaves like a bucket, and keeps its files in a directory."""

from django.core.files.storage import FileSystemStorage, Storage


class Bucket(Storage):
    """raftdjango treats any storage that is not a `FileSystemStorage` as remote."""

    def __init__(self, directory):
        self._files = FileSystemStorage(directory, allow_overwrite=True)

    def _open(self, name, mode="rb"):
        return self._files.open(name, mode)

    def _save(self, name, content):
        return self._files.save(name, content)

    def delete(self, name):
        self._files.delete(name)

    def exists(self, name):
        return self._files.exists(name)

    def listdir(self, path):
        return self._files.listdir(path)

    def size(self, name):
        return self._files.size(name)

    def get_modified_time(self, name):
        return self._files.get_modified_time(name)
