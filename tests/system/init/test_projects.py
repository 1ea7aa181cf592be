"""Set up each project as a new user would, without a Redis server."""

import re
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.postgresql import running_postgresql
from tests.support.waiting import wait_until
from tests.system.init import cookiecutter
from tests.system.init.checkout import Checkout
from tests.system.init.machines import Machines
from tests.system.sites import packages

pytestmark = pytest.mark.cluster

LINES_MAX = 12
CREATE_USER = """
from django.contrib.auth import get_user_model
from django.core.files.base import ContentFile
user = get_user_model().objects.create_superuser("ada", password="secret")
"""
STARTPROJECT_TESTS = """
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.test import TestCase

class Tests(TestCase):
    def test_cache_and_storage(self):
        cache.set("name", default_storage.save("a.txt", ContentFile(b"text")))
        self.assertEqual(default_storage.open(cache.get("name")).read(), b"text")
"""
WAGTAIL_CONTENT = """
import io, PIL.Image
from django.core.files.images import ImageFile
from home.models import HomePage
from wagtail.documents.models import Document
from wagtail.images.models import Image
HomePage.objects.get().add_child(instance=HomePage(title="Lighthouse", slug="lighthouse"))
picture = io.BytesIO()
PIL.Image.new("RGB", (400, 300)).save(picture, "PNG")
image = Image.objects.create(title="Sea", file=ImageFile(picture, "sea.png"))
image.get_rendition("width-50")
Document.objects.create(title="Tides", file=ContentFile(b"high tide", "tides.txt"))
"""
RACING_VIEWS = """
import pathlib, time
from django.core.cache import cache
from django.http import HttpResponse
from wagtail.images.models import Image

def meet(request):
    '''Return once two requests have taken their snapshots.'''
    directory = pathlib.Path(request.GET["directory"])
    (directory / request.get_host()).mkdir(exist_ok=True)
    while len(list(directory.iterdir())) < 2:
        time.sleep(0.01)

def gallery(request):
    image = Image.objects.get()
    meet(request)
    renditions = image.get_renditions(*request.GET.getlist("spec"))
    return HttpResponse(" ".join(rendition.url for rendition in renditions.values()))

def count(request):
    image = Image.objects.get()
    cache.set("visited", cache.get("visited", True))
    image.title += "+"
    image.save(update_fields=["title"])
    return HttpResponse(image.title)

urlpatterns = [path("gallery/", gallery), path("count/", count), *urlpatterns]
"""


@pytest.fixture
def checkout():
    # pytest's directories can be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory, closing(Checkout(Path(directory))) as checkout:
        yield checkout


@pytest.fixture
def machines(checkout):
    with Machines(checkout) as machines:
        yield machines


def assert_tests_pass(checkout, *options):
    assert re.search(r"Ran [1-9]", checkout.manage("test", *options))


@pytest.mark.needs("git")
def test_startproject(checkout, machines):
    checkout.run("-m", "django", "startproject", "mysite", ".")
    (checkout.root / "mysite/tests.py").write_text(STARTPROJECT_TESTS)
    lines_before = checkout.count_python_lines()

    assert "no issues" in checkout.init()
    checkout.shell(CREATE_USER)
    assert_tests_pass(checkout)
    checkout.init(*machines.options)

    assert "already set up" in checkout.init(*machines.options)
    assert checkout.count_python_lines() - lines_before <= LINES_MAX
    subprocess.run(["git", "init", "--quiet"], cwd=checkout.root, check=True)
    status = subprocess.check_output(["git", "status", "--porcelain"], cwd=checkout.root, text=True)
    untracked = set(status.split()) - {"??"}
    assert untracked == {
        ".gitignore",
        "manage.py",
        "mysite/",
        "raftdjango.toml",
        "requirements.txt",
        "vendor/",
    }

    machines.start("mysite.production")
    machines.log_in("/admin/login/", username="ada", password="secret")
    assert machines.request("n2", "/admin/auth/group/add/", {"name": "Editors"}).status_code == 302
    machines.assert_served_by_all("/admin/auth/group/", b"Editors")
    assert (checkout.root / "staticfiles/admin/css/base.css").exists()


@pytest.mark.slow
@pytest.mark.needs("initdb")
def test_cookiecutter_layout(checkout, machines):
    cookiecutter.write_project(checkout.root)
    checkout.run("-m", "uv", "lock", "--python", checkout.python)
    production = checkout.root / "config/settings/production.py"
    production_before = production.read_bytes()
    with running_postgresql() as port:
        checkout.environment["DATABASE_URL"] = f"postgres://site@127.0.0.1:{port}/postgres"
        checkout.manage("makemigrations", "users")
        checkout.manage("migrate")
        checkout.shell(CREATE_USER + "user.avatar.save('ada.txt', ContentFile(b'portrait'))")
        lines_before = checkout.count_python_lines()
        options = ["--broker-is-empty", "--public-uploads=avatars/", *machines.options]
        output = checkout.init(*options)

    assert "DJANGO_ADMIN_URL" in output
    assert "already set up" in checkout.init(*options)
    assert checkout.count_python_lines() - lines_before <= LINES_MAX
    assert production.read_bytes() == production_before
    assert 'name = "raftdjango"' in (checkout.root / "uv.lock").read_text()
    assert_tests_pass(checkout, "--settings=config.settings.test")

    machines.start("config.settings.cluster", DJANGO_SECRET_KEY="key", DJANGO_ADMIN_URL="staff/")
    machines.launch("n3", "-m", "celery", "-A", "config.celery_app", "worker", "--pool=solo")
    machines.log_in("/accounts/login/", login="ada", password="secret")
    machines.assert_served_by_all("/media/avatars/ada.txt", b"portrait")
    machines.assert_served_by_all("/staff/", b"ada")
    assert machines.request("n2", "/profile/", {"name": "Lovelace"}).status_code == 200
    wait_until(lambda: machines.request("n1", "/profile/").text == "Lovelace", "the task")


def visit_twice_at_once(machines, path):
    """Send a request to one of `RACING_VIEWS` on two machines, and return the responses' texts."""
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor() as pool:
        url = f"{path}&directory={directory}"
        responses = list(pool.map(lambda name: machines.request(name, url), ["n1", "n2"]))
    assert [response.status_code for response in responses] == [200, 200], path
    return [response.text for response in responses]


@pytest.mark.slow
def test_wagtail_start(checkout, machines):
    checkout.use_packages(packages.installed())
    checkout.run("-m", "wagtail.bin.wagtail", "start", "mysite", ".")
    with (checkout.root / "mysite/settings/base.py").open("a") as settings:
        settings.write("WAGTAIL_ENABLE_UPDATE_CHECK = False\n")
    # In Wagtail 7.1, two of the generated tests use a URL name that the project does not define.
    tests = checkout.root / "home/tests.py"
    tests.write_text(tests.read_text().replace('reverse("home")', '"/"'))
    with (checkout.root / "mysite/urls.py").open("a") as urls:
        urls.write(RACING_VIEWS)
    checkout.manage("migrate")
    checkout.shell(CREATE_USER + WAGTAIL_CONTENT)
    lines_before = checkout.count_python_lines()

    options = ["--public-uploads", "images/", "original_images/", *machines.options]
    checkout.init(*options)

    assert "already set up" in checkout.init(*options)
    assert checkout.count_python_lines() - lines_before <= LINES_MAX
    assert_tests_pass(checkout)

    machines.start("mysite.settings.production")
    machines.log_in("/admin/login/", username="ada", password="secret")
    machines.assert_served_by_all("/lighthouse/", b"Lighthouse")
    machines.assert_served_by_all("/search/?query=lighthouse", b"/lighthouse/")
    machines.assert_served_by_all("/media/images/sea.width-50.png", b"PNG")
    machines.assert_served_by_all("/documents/1/tides.txt", b"high tide")
    assert machines.request("n1", "/media/documents/tides.txt").status_code == 404
    # Listing the images creates a thumbnail from the imported original.
    listing = machines.request("n2", "/admin/images/").text
    machines.assert_served_by_all(re.search(r'/media/images/[^"]+', listing)[0], b"PNG")
    for query in ("spec=width-60", "spec=width-70&spec=width-80"):
        for url in " ".join(visit_twice_at_once(machines, f"/gallery/?{query}")).split():
            machines.assert_served_by_all(url, b"PNG")
    assert [machines.request(name, "/count/").text for name in ("n1", "n2")] == ["Sea+", "Sea++"]
