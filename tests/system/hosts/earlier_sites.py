"""The sample projects, installed by an earlier raftdjango."""

from __future__ import annotations

from pathlib import Path

from raftdjango.formats.wire.releases import OLDEST_SUPPORTED
from tests.system.hosts import image, shop
from tests.system.hosts.deployment import BalancedSite, current_release
from tests.system.hosts.lab import Lab

SYSTEM_CADDY = 'RAFTDJANGO["DEPLOY"]["CADDY"] = "system"'
LEGACY_RELEASE = "0.5"
LEGACY_SETTINGS = """
MEDIA_ROOT = "/srv/mysite/data/media"

# The deployment guide of 0.5 recommends these settings for HTTPS.
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
SECURE_SSL_REDIRECT = True
SESSION_COOKIE_SECURE = True
CSRF_COOKIE_SECURE = True
"""
SITES = '[sites.production]\nsettings = "mysite.production"'


class UpgradedSite(BalancedSite):
    """After the installation, the checkout has the earlier settings and the current raftdjango."""

    defaults = 'defaults="0.9", '
    """The argument that `init` wrote in that release."""

    def __init__(self, lab: Lab, release: str = OLDEST_SUPPORTED) -> None:
        super().__init__(lab)
        self.release = release
        self.first_release: str | None = None
        """The id of the release that the earlier raftdjango has built on the machines."""
        self._wheel = lab.wheel
        self.checkout.run("git tag current-settings")

    def install(self) -> None:
        if self.clients:
            return
        self.use_raftdjango(self.release)
        self._use_earlier_settings()
        self.checkout.commit(f"Use raftdjango {self.release}")
        super().install()
        self.first_release = current_release(self.hosts[0]).name
        self.use_raftdjango(None)
        self.checkout.commit("Use the current raftdjango")

    def use_raftdjango(self, release: str | None) -> None:
        """Require an earlier release and deploy with it, or return to the current code."""
        checkout = self.checkout
        wheel = self.lab.wheel
        checkout.earlier_sources = None
        checkout.uses_raftctl = release not in {None, OLDEST_SUPPORTED}
        if release:
            checkout.earlier_sources = checkout.laptop.home / release
            wheel = _earlier_wheel(release, checkout.earlier_sources)
        checkout.run(f"rm vendor/{self._wheel.name}; cp {wheel} vendor")
        checkout.replace("requirements.txt", self._wheel.name, wheel.name)
        self._wheel = wheel

    def use_current_settings(self) -> None:
        self.checkout.run("git restore --source=current-settings mysite")

    def _use_earlier_settings(self) -> None:
        project = self.checkout.earlier_sources / "tests/system/hosts/project"
        self.checkout.run(f"cp {project}/mysite/{{settings,production}}.py mysite")
        if self.release == OLDEST_SUPPORTED:
            # The machines cannot download the pinned Caddy.
            self.checkout.append("mysite/production.py", SYSTEM_CADDY)
            self.checkout.replace("mysite/production.py", "ssh_user=", f"{self.defaults}ssh_user=")


class SingleServerSite(UpgradedSite):
    """A site that the oldest supported release has installed on only one machine."""

    defaults = ""  # Such a site has the defaults of 0.6.

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self.hosts = lab.hosts[:1]

    def _use_earlier_settings(self) -> None:
        super()._use_earlier_settings()
        self.checkout.replace("mysite/production.py", ', "n2": "10.0.0.2", "n3": "10.0.0.3"', "")


class LegacySite(UpgradedSite):
    """A site that release 0.5 has installed, and that therefore has no proxy."""

    # The load balancer of such a site knows only the ordinary health URL.
    health_path = "/raft/health"

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab, LEGACY_RELEASE)
        # These settings don't call `configure_production()`, so the command cannot find them.
        self.checkout.append("raftdjango.toml", SITES)

    def _use_earlier_settings(self) -> None:
        super()._use_earlier_settings()
        self.checkout.append("mysite/production.py", LEGACY_SETTINGS)
        self.checkout.append("requirements.txt", "whitenoise")

    def remove_nightly_tasks(self) -> None:
        """Follow the changelog's step for `maintenance()`, unless that has been done."""
        checkout = self.checkout
        name = "mysite/settings.py"
        if "maintenance()" in (checkout.directory / name).read_text():
            checkout.replace(name, "from raftdjango.celery.maintenance import maintenance\n", "")
            checkout.replace(name, "maintenance() | ", "")
            checkout.commit("Remove the nightly tasks")


class EarlierShop(shop.ShopSite):
    """The shop, which the oldest supported release has set up with `init` and installed."""

    def _create_project(self) -> None:
        wheel = _earlier_wheel(OLDEST_SUPPORTED, self.lab.laptop.home / OLDEST_SUPPORTED)
        shop.create_project(self.checkout)
        shop.run_init(self.checkout, wheel, self.lab.caddy_setting)

    def require_current_raftdjango(self) -> None:
        """Install the current version and update the requirements, as the manual describes."""
        checkout = self.checkout
        wheel = self.lab.wheel
        (earlier,) = checkout.directory.glob("vendor/raftdjango-*.whl")
        checkout.run(f"rm {earlier}; uv pip install {wheel}")
        checkout.run("python -m raftdjango.init.requirements")
        checkout.replace("pyproject.toml", earlier.name, wheel.name)
        checkout.run("uv sync")


def _earlier_wheel(release: str, sources: Path) -> Path:
    if sources.exists():
        return next(sources.glob("raftdjango-*.whl"))
    return image.build_earlier_wheel(release, sources)
