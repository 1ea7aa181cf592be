"""The sites to measure. Each begins with the oldest supported release, and is then upgraded."""

from __future__ import annotations

import argparse
import shlex
import shutil

import requests

from benchmarks.common.headers import NAVIGATION
from raftdjango.formats.wire.releases import OLDEST_SUPPORTED
from tests.system.hosts import image, network, shop
from tests.system.hosts.clients import Clients
from tests.system.hosts.command import Result
from tests.system.hosts.deployment import DnsSite
from tests.system.hosts.earlier_sites import UpgradedSite
from tests.system.hosts.lab import Lab


class Sample(UpgradedSite):
    """A small site with Celery behind HAProxy, whose clients read and write."""

    def install_earlier_release(self, extra_settings: str) -> None:
        self.use_raftdjango(self.release)
        self._use_earlier_settings()
        self.checkout.append(self.checkout.settings_file, extra_settings)
        self.checkout.commit(f"Use raftdjango {self.release}")
        self.deploy("--env", "API_KEY")
        self.start_clients()

    def upgrade(self) -> None:
        self.use_raftdjango(None)
        self.commit_new_version()
        self.deploy()

    def change_one_line(self) -> None:
        self.commit_new_version()

    def add_required_field(self) -> None:
        field = f"    flag_{self.version} = models.BooleanField(default=False)"
        self.checkout.append("notes/models.py", field)
        self.checkout.run("python manage.py makemigrations notes")
        self.commit_new_version()

    def assert_deployed(self, result: Result) -> None:
        super().assert_deployed(result)
        if self.clients:
            self.assert_no_write_is_lost()


class OwnProject(DnsSite):
    """A project that `init` sets up, and whose clients keep requesting one page."""

    release = OLDEST_SUPPORTED

    def __init__(self, lab: Lab, options: argparse.Namespace) -> None:
        self._options = options
        self._variables = dict(assignment.split("=", 1) for assignment in options.env)
        super().__init__(lab)

    def _create_project(self) -> None:
        checkout = self.checkout
        if self._options.wheels:
            self.lab.add_to_mirror(self._options.wheels)
        ignore = shutil.ignore_patterns(".git", ".venv", "__pycache__")
        shutil.copytree(self._options.project, checkout.directory, ignore=ignore)
        (checkout.directory / ".python-version").write_text(image.NEWER_PYTHON_VERSION)
        checkout.prelude += "; unset PYTHONPATH"
        checkout.run("git init; uv venv; uv pip install -r requirements.txt")
        checkout.prelude += "; . .venv/bin/activate"
        self._variables["PIP_FIND_LINKS"] = f"{image.MIRROR_URL}/"
        self._variables["PIP_TRUSTED_HOST"] = network.ADDRESS
        for name, value in self._variables.items():
            checkout.prelude += f"; export {name}={shlex.quote(value)}"

    def install_earlier_release(self, extra_settings: str) -> None:
        wheel = image.build_earlier_wheel(self.release, self.lab.laptop.home / self.release)
        shop.run_init(self.checkout, wheel, self.lab.caddy_setting + extra_settings)
        self.deploy(*(f"--env={name}" for name in self._variables))
        self.clients = _Readers(self.addresses(self.hosts), self._options.page)

    def upgrade(self) -> None:
        wheel = self.lab.wheel
        (earlier,) = self.checkout.directory.glob("vendor/raftdjango-*.whl")
        self.checkout.run(f"rm {earlier}; cp {wheel} vendor; uv pip install --reinstall {wheel}")
        self.checkout.replace("requirements.txt", earlier.name, wheel.name)
        self.checkout.commit("Upgrade raftdjango")
        self.deploy()

    def change_one_line(self) -> None:
        self.version += 1
        self.checkout.append(self._options.template, f"<!-- Version {self.version} -->")
        self.checkout.commit(f"Release version {self.version}")

    def assert_deployed(self, result: Result) -> None:
        assert result.status == 0, result.output
        for host in self.hosts:
            self.request(host, self._options.page).raise_for_status()


class _Readers(Clients):
    def __init__(self, addresses: list[str], page: str) -> None:
        self._page = page
        super().__init__(addresses)

    def _run_round(self, session: requests.Session) -> None:
        self._request(session, "GET", self._page, 200, headers=NAVIGATION)


MeasuredSite = Sample | OwnProject
