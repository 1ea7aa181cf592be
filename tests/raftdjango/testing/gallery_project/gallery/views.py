import django
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import HttpResponse
from django.urls import path


def write(name="test"):
    """Store an entry and a file, and fail if an earlier test has left either behind."""
    assert cache.add(name, 1)
    assert default_storage.save(name, ContentFile(b"data")) == name


def assert_written(name="test"):
    assert cache.get(name) == 1
    with default_storage.open(name) as file:
        assert file.read() == b"data"


def write_in_child(name):
    django.setup()
    assert_written()
    write(name)


def view(request):
    write()
    return HttpResponse()


def read(request):
    assert_written()
    return HttpResponse("written")


urlpatterns = [path("", view), path("read", read)]
