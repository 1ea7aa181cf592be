"""A site whose nodes are real `raftdjango run` processes, without a container engine."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import requests

from tests import ROOT
from tests.support.harness.ports import free_ports
from tests.support.waiting import TIMEOUT_S, wait_until, wait_while

FILES = {
    "manage.py": """
import sys
from django.core.management import execute_from_command_line
execute_from_command_line(sys.argv)
""",
    "project.py": """
import os
from raftdjango.settings import configure, configure_production

INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "anywhere.Config"]
MIDDLEWARE = []
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
ROOT_URLCONF = "urls"
WSGI_APPLICATION = "wsgi.application"
configure(globals())
configure_production(globals(), name="repairs", domain="localhost", https=False, container=True,
                     data_dir=os.environ["VOLUME"], backups=None, alerts=None)
RAFTDJANGO["DEPLOY"] |= {"DRAIN_S": 0, "WORKERS": 1}
RAFTDJANGO["ELECTION_TIMEOUT_MS"] = 1000
""",
    "anywhere.py": """
from django.apps import AppConfig

class Config(AppConfig):
    name = "anywhere"

    def ready(self):  # The tests themselves may run in a container.
        from raftdjango.hosting.container import volume
        volume._is_in_container = lambda mountinfo: False
""",
    "urls.py": """
from django.contrib.auth.models import Group
from django.http import JsonResponse
from django.urls import path

def notes(request):
    if request.method == "POST":
        Group.objects.create(name=request.body.decode())
    return JsonResponse(sorted(Group.objects.values_list("name", flat=True)), safe=False)

urlpatterns = [path("", notes)]
""",
    "wsgi.py": """
from django.core.wsgi import get_wsgi_application
application = get_wsgi_application()
""",
}


class Site:
    def __init__(self, root, node_count, **variables):
        self.root = root
        self.project = root / "project"
        self.project.mkdir()
        for name, text in FILES.items():
            (self.project / name).write_text(text)
        (root / "bucket").mkdir()
        ports = free_ports(node_count)
        peers = [f"n{number}=127.0.0.1:{port}" for number, port in enumerate(ports, 1)]
        self.variables = {
            "DJANGO_SETTINGS_MODULE": "project",
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "RAFTDJANGO_BACKUPS": str(root / "bucket"),
            "RAFTDJANGO_LOCAL": "1",
            "RAFTDJANGO_PEERS": ",".join(peers),
            "RAFTDJANGO_SECRET": "s" * 32,
            "SECRET_KEY": os.urandom(32).hex(),
            **variables,
        }
        self.nodes = [Node(self, f"n{number + 1}") for number in range(node_count)]

    def add_settings(self, text):
        with (self.project / "project.py").open("a") as file:
            file.write(text)

    def start(self):
        for node in self.nodes:
            node.start()
        for node in self.nodes:
            node.wait_until_healthy()

    def markers(self):
        return set(self.root.glob("bucket/archive/_markers/*"))

    def close(self):
        for node in self.nodes:
            node.close()


class Node:
    def __init__(self, site, name, container=None):
        container = container or name
        self.name = name
        self.volume = site.root / name
        self.log = site.root / f"{container}.log"
        self.process = None
        self.site = site
        self._extra_variables = {}
        (port,) = free_ports(1)
        self._url = f"http://localhost:{port}/"
        self._variables = site.variables | {
            "HOME": str(site.root),
            "PATH": os.environ["PATH"],
            "PORT": str(port),
            "RAFTDJANGO_NODE_ID": name,
            "RAFTDJANGO_RUN_DIR": str(site.root / f"{container}-run"),
            "VOLUME": str(self.volume),
        }

    def spawn(self, *words, variables=None, **options):
        command = [sys.executable, "-m", "raftdjango", *words]
        options = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE} | options
        environment = self._variables | self._extra_variables | (variables or {})
        return subprocess.Popen(
            command,
            cwd=self.site.project,
            env=environment,
            stderr=subprocess.STDOUT,
            text=True,
            **options,
        )

    def start(self, **variables):
        self._extra_variables = variables
        with self.log.open("a") as log:
            self.process = self.spawn("run", stdout=log)

    def attempt(self, line):
        """Run a command line that begins with `raftdjango`, and return its status and output."""
        process = self.spawn(*line.split()[1:])
        try:
            output, _ = process.communicate(timeout=4 * TIMEOUT_S)
        finally:
            process.kill()
        return process.returncode, output

    def run(self, line, status=0):
        actual, output = self.attempt(line)
        assert actual == status, output
        return output

    def wait_for_log(self, text, count=1):
        wait_until(lambda: self.log.read_text().count(text) >= count, repr(text))

    def get(self, path=""):
        return requests.get(f"{self._url}{path}", timeout=TIMEOUT_S)

    def health(self, check=""):
        """Return the status code and the status, or None if nothing answers."""
        with suppress(requests.RequestException):
            response = requests.get(f"{self._url}raft/health{check}", timeout=5)
            return response.status_code, response.json()["status"]
        return None

    def is_healthy(self):
        return self.health() == (200, "ok")

    def wait_for_health(self, expected, check=""):
        def describe_difference():
            actual = self.health(check)
            return "" if actual == expected else f"It is {actual}: {self.log.read_text()[-3000:]}"

        wait_while(describe_difference, f"{self.name} to report {expected}", pause_s_min=0.2)

    def wait_until_healthy(self):
        self.wait_for_health((200, "ok"))

    def write(self, note):
        requests.post(self._url, note, timeout=TIMEOUT_S).raise_for_status()

    def read(self):
        return self.get().json()

    def close(self):
        """Send signals until the process exits, because the second one ends any delay."""

        def has_exited():
            self.process.send_signal(signal.SIGTERM)
            return self.process.poll() is not None

        if self.process:
            wait_until(has_exited, f"{self.name} to exit", pause_s_min=0.2)
