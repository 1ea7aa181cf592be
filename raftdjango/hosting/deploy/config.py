"""Check that the project's settings can be deployed, and collect those that a deploy needs."""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from django.apps import apps
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.db import router

from raftdjango.conf import is_shard, replicated_aliases
from raftdjango.hosting.deploy.remote import command_lines
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.hosting.deploy.remote.site import HTTP_PORT, HTTPS_PORT, STATIC_LINKS, Site
from raftdjango.integration.checks.lenient_settings import LenientSettings, database_name_setting
from raftdjango.integration.checks.middleware import find_middleware
from raftdjango.integration.checks.validators import NAME_PATTERN, is_loopback, url_problem
from raftdjango.ops.cron.schedule import Schedule
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import DeploySettings, deploy_settings
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.advice import UPGRADE_STEPS, site_option
from raftdjango.utils.manual import see_help

SECRET_VARIABLE = "RAFTDJANGO_SECRET"  # noqa: S105
BASE_PACKAGES = ("ca-certificates", "python3-venv", "tzdata")
PROXY_PACKAGES = ("caddy",)
CONVERSION_ADVICE = (
    "Convert the site with raftdjango 0.9 first: pin that version in your project and install it "
    "on your computer, set DEPLOY['LEGACY'] to False, and deploy to all machines. "
    f"{see_help('guides/upgrades/convert-a-legacy-site')} Then follow {UPGRADE_STEPS}."
)

ENTRY_NAME_PATTERN = re.compile(r"(?!raftdjango-)[a-z0-9][a-z0-9_-]{0,49}")
SHELL_OPERATOR_PATTERN = re.compile(r"\|\|?|&&?|;|<|[12&]?>>?(&\d|/\S+)?")
INLINE_SCRIPT_PATTERN = re.compile(r"(\S*/)?(ba|da)?sh( -\w+)* -\w*c\w* ")


@dataclass(frozen=True, kw_only=True)
class Config(DeploySettings):
    """`RAFTDJANGO["DEPLOY"]` with its defaults, and the other settings that a deploy needs."""

    nodes: dict[str, str]
    listen: str = ""
    shared_directories: dict[str, str] = field(default_factory=dict)
    """The directories that all machines should share, by the name of their setting."""

    @property
    def all_packages(self) -> list[str]:
        """The Debian packages that every machine needs."""
        proxy_packages = PROXY_PACKAGES if self.has_proxy else ()
        tools = ["gettext"] if command_lines.includes(self.build, "compilemessages") else []
        return list(dict.fromkeys([*BASE_PACKAGES, *proxy_packages, *tools, *self.packages]))

    @property
    def has_proxy(self) -> bool:
        """Whether a deploy puts the proxy in front of the web server."""
        return not self.web

    @property
    def has_balancer(self) -> bool:
        """Whether a load balancer chooses between the machines. Naming it is optional."""
        is_implied = self.balancer is None and not self.domains
        return len(self.nodes) > 1 and (is_implied or bool(self.balancer))

    @property
    def ports(self) -> dict[str, int]:
        """The ports on which visitors arrive, by the name of the proxy's server."""
        ports = {"http": HTTP_PORT, "https": HTTPS_PORT} if self.domains else {}
        if self.balancer or not self.domains:
            ports["balancer"] = self.port
        has_tls = all(url.startswith("https:") for url in self.nodes.values())
        if self.has_proxy and has_tls and len(self.nodes) > 1:
            ports["peers"] = self.proxy_port
        return ports

    @property
    def systemd_options(self) -> list[str]:
        """The options for `raftctl systemd`."""
        options = {
            "name": self.name,
            "user": self.name,
            "celery": self.celery,
            "drain": self.drain_s,
        }
        options |= {"web": self.web} if self.web else {"port": self.port}
        arguments = [f"--{name}={value}" for name, value in options.items()]
        if self.has_proxy:
            links = self.site(next(iter(self.nodes))).static_links
            arguments += ["--proxy", *(f"--static-dir={links / name}" for name in STATIC_LINKS)]
        return arguments

    def host(self, node: str) -> str:
        """Return the host name or address at which the other machines reach a node."""
        return urlsplit(self.nodes[node]).hostname or ""

    def ssh_destination(self, node: str) -> str:
        """Return the `[user@]host[:port]` at which a node accepts SSH connections."""
        destination = self.ssh.get(node) or self.host(node)
        if self.ssh_user and "@" not in destination:
            return f"{self.ssh_user}@{destination}"
        return destination

    def site(self, node: str) -> Site:
        """Return the settings for the steps that run on a node's machine."""
        return Site(
            name=self.name,
            node=node,
            node_url=self.nodes[node].rstrip("/"),
            listen=self.listen,
            web_port=self.port,
            drain_s=self.drain_s,
            timeout_s=self.timeout_s,
            stop_timeout_s=self.stop_timeout_s,
            finish_s=self.finish_s,
            check_path=self.check_path,
            check_headers=_visitor_headers(),
            check_hosts=[host.lower() for host in (*self.domains, *_allowed_hosts())],
            acme_url=self.acme_url,
            has_balancer=self.has_balancer,
            site_option=site_option(),
        )


def _allowed_hosts() -> list[str]:
    return [host.removeprefix(".") for host in settings.ALLOWED_HOSTS if host != "*"]


def _visitor_headers() -> dict[str, str]:
    """Return the headers with which a request passes Django's host check and HTTPS redirect."""
    hosts = _allowed_hosts()
    headers = {"Host": hosts[0] if hosts else "localhost"}
    if settings.SECURE_PROXY_SSL_HEADER:
        name, value = settings.SECURE_PROXY_SSL_HEADER
        headers[name.removeprefix("HTTP_").replace("_", "-")] = value
    return headers


def read_config() -> Config:
    """Return the validated settings. Raise `OperationAborted` if they cannot be deployed."""
    raft_settings = LenientSettings()
    deploy = validated_deploy_settings()
    if deploy.container:
        raise OperationAborted(
            f"The settings in {settings.SETTINGS_MODULE} are for containers, which cannot "
            "be reached over SSH. Deploy with your container platform, and run other commands in "
            "a container, as in 'docker exec -it CONTAINER raftdjango status --local'."
        )
    _check_has_name(deploy)
    locations = {key: str(raft_settings.valid.get(key, "")) for key in ("ARCHIVE", "BACKUPS")}
    config = Config(
        nodes=_read_nodes(raft_settings),
        listen=raft_settings.listen,
        shared_directories={key: path for key, path in locations.items() if path.startswith("/")},
        **vars(deploy),
    )
    if unknown_nodes := [str(node) for node in config.ssh if node not in config.nodes]:
        raise OperationAborted(
            f"DEPLOY['SSH'] has an entry for {', '.join(unknown_nodes)}, which is not in NODES. "
            "Correct or remove the entry."
        )
    _check_proxy_settings(config)
    _check_paused_workers(config)
    _check_health_url()
    return config


def _check_proxy_settings(config: Config) -> None:
    """Raise `OperationAborted` if the web server, the proxy and the ports conflict."""
    if config.web and (config.domains or config.balancer is not None):
        raise OperationAborted(
            "DEPLOY['WEB'] runs your own web server without the proxy, so it cannot be combined "
            "with DOMAINS or BALANCER. Remove WEB to use the proxy. To keep your command, remove "
            "those keys or pass proxy=False to configure_production()."
        )
    ports = [*config.ports.values(), *{urlsplit(url).port for url in config.nodes.values()}]
    for port in ports:
        if ports.count(port) > 1:
            raise OperationAborted(
                f"The site would use port {port} for two purposes. Choose different ports for "
                "DEPLOY['PORT'], DEPLOY['PROXY_PORT'] and NODES."
            )


def _check_paused_workers(config: Config) -> None:
    names = [] if isinstance(config.pause_workers, bool) else config.pause_workers
    if unknown_names := [name for name in names if name not in config.processes]:
        raise OperationAborted(
            f"DEPLOY['PAUSE_WORKERS'] has an entry for {', '.join(unknown_names)}, which is not in "
            "PROCESSES. Correct or remove the entry."
        )


def _check_has_name(deploy: DeploySettings) -> None:
    if not deploy.name:
        raise OperationAborted(
            f"The settings in {os.environ.get(ENVIRONMENT_VARIABLE)} do not name the site. Select "
            "your production settings with --settings, or add this to their RAFTDJANGO: "
            '"DEPLOY": {"NAME": "mysite"}'
        )


def validated_deploy_settings() -> DeploySettings:
    """Return `RAFTDJANGO["DEPLOY"]`. Raise `OperationAborted` if a key or a value is invalid."""
    deploy = deploy_settings()
    if deploy.errors:
        raise OperationAborted(next(iter(deploy.errors.values())))
    if "MIGRATE" in deploy.given_keys and not set(deploy.migrate) <= set(settings.DATABASES):
        raise OperationAborted("DEPLOY['MIGRATE'] must be a list of aliases in DATABASES.")
    if deploy.legacy:
        raise OperationAborted(
            "DEPLOY['LEGACY'] is True, but raftdjango no longer hosts a site as version 0.5 did. "
            f"The site was not changed. {CONVERSION_ADVICE}"
        )
    check_jobs_and_processes(deploy)
    check_build(deploy.build)
    return deploy


def _read_nodes(raft_settings: LenientSettings) -> dict[str, str]:
    nodes = raft_settings.valid.get("NODES")
    if not nodes:
        raise OperationAborted(
            "RAFTDJANGO['NODES'] must list the machines to deploy to, for example "
            '{"n1": "https://10.0.0.1:7001", ...}.'
        )
    for node, url in nodes.items():
        if not isinstance(node, str) or not NAME_PATTERN.fullmatch(node) or url_problem(url):
            raise OperationAborted(
                f"RAFTDJANGO['NODES'][{node!r}] is invalid. Run 'manage.py check' for details."
            )
        if is_loopback(url) and len(nodes) > 1:
            raise OperationAborted(
                f"RAFTDJANGO['NODES'][{node!r}] is a loopback address, which other machines "
                "cannot reach. Use the machine's address on your private network."
            )
    return dict(nodes)


def _check_health_url() -> None:
    if find_middleware(list(settings.MIDDLEWARE or ()), "HealthCheckMiddleware") is None:
        raise OperationAborted(
            "A deploy needs the health URL in order to tell whether a machine works. Add "
            "'raftdjango.middleware.HealthCheckMiddleware' at the beginning of MIDDLEWARE."
        )


def check_data_paths(name: str, checkout: Path) -> None:
    """Raise `OperationAborted` if the data would be stored in the directory of the code."""
    paths = {
        f"DATABASES[{alias!r}]['NAME']": database_name_setting(alias)
        for alias in replicated_aliases()
    }
    paths["RAFTDJANGO['DATA_DIR']"] = str(LenientSettings().data_dir() or "")
    for setting, path in paths.items():
        if not Path(path).is_absolute() or Path(path).resolve().is_relative_to(checkout):
            raise OperationAborted(
                f"{setting} is inside the project's directory, which every deploy replaces. In "
                "your production settings, call configure_production() after the lines that set "
                f"this path, or use an absolute path in {SitePaths(name).data_directory}."
            )


def check_are_migrated(new_aliases: set[str], config: Config) -> None:
    """Raise `OperationAborted` if a new database needs tables that the deploy would not create."""
    # Migrating the default database also covers the shards.
    unlisted = new_aliases - {*config.migrate, KEYS_ALIAS}
    if not unlisted:
        return
    if aliases := sorted(unlisted & _aliases_with_tables()):
        raise OperationAborted(
            f"These new databases would have no tables: {', '.join(aliases)}. The site was not "
            f"changed. Set RAFTDJANGO['DEPLOY']['MIGRATE'] to {[*config.migrate, *aliases]}."
        )


def _aliases_with_tables() -> set[str]:
    """Return the databases that the routers or the Celery broker use, apart from the shards."""
    aliases = set()
    for model in apps.get_models():
        with suppress(Exception):  # A router may need an instance, a request or a current shard.
            aliases.add(router.db_for_write(model))
    broker_url = urlsplit(str(getattr(settings, "CELERY_BROKER_URL", "")))
    if broker_url.scheme == "raftdjango":
        aliases.add(broker_url.netloc)
    return {alias for alias in aliases if not is_shard(alias)}


def has_static_files() -> bool:
    """Return whether `collectstatic` must run. Raise `OperationAborted` if it cannot."""
    if not apps.is_installed("django.contrib.staticfiles"):
        return False
    backend = settings.STORAGES.get("staticfiles", {}).get("BACKEND", "")
    if not settings.STATIC_ROOT and backend.startswith(("django.", "whitenoise.")):
        raise OperationAborted(
            "STATIC_ROOT is not set, so the static files cannot be collected. Add this to your "
            'settings: STATIC_ROOT = BASE_DIR / "staticfiles"'
        )
    return True


def check_jobs_and_processes(deploy: DeploySettings) -> None:
    """Raise `OperationAborted` if a name, a command or a schedule in `DEPLOY` is invalid."""
    for name, command in deploy.processes.items():
        _check_entry("PROCESSES", name, command)
    for name, job in deploy.jobs.items():
        _check_entry("JOBS", name, job["command"])
        try:
            Schedule.parse(job["schedule"])
        except ValueError as error:
            raise OperationAborted(
                f"DEPLOY['JOBS'][{name!r}] has the invalid schedule {job['schedule']!r}. {error}"
            ) from None


def check_build(commands: list[str]) -> None:
    """Raise `OperationAborted` if a command in `DEPLOY["BUILD"]` is invalid."""
    for position, command in enumerate(commands):
        setting = f"DEPLOY['BUILD'][{position}]"
        _check_command("BUILD", setting, command)
        if command_lines.includes([command], "migrate"):
            raise OperationAborted(
                f"{setting} would run 'migrate' on every machine, while the previous code is still "
                "serving. Remove the command, because the deploy applies the migrations itself."
            )


def _check_entry(key: str, name: object, command: str) -> None:
    setting = f"DEPLOY[{key!r}][{name!r}]"
    if not isinstance(name, str) or not ENTRY_NAME_PATTERN.fullmatch(name):
        raise OperationAborted(
            f"{setting} has an invalid name. Use up to 50 lowercase letters, digits, hyphens and "
            "underscores, and don't begin with 'raftdjango-'."
        )
    _check_command(key, setting, command)


def _check_command(key: str, setting: str, command: str) -> None:
    try:
        words = shlex.split(command)
    except ValueError:
        words = []
    if not words:
        raise OperationAborted(f"The command of {setting} is empty or has an unclosed quote.")
    operators = list(filter(SHELL_OPERATOR_PATTERN.fullmatch, words))
    if key == "PROCESSES" and (operators or _shell_intercepts_signals(" ".join(words))):
        raise OperationAborted(
            f"The command of {setting} needs a shell, which must start the program with 'exec'. "
            "Otherwise, only the shell would receive SIGTERM, and every deploy would kill the "
            "program in the middle of its work. Use this form, without a pipeline: "
            "sh -c 'exec PROGRAM ARGUMENTS'"
        )
    if operators:
        raise OperationAborted(
            f"The command of {setting} contains {operators[0]!r}, but no shell interprets it. "
            f"Change the command to: sh -c {shlex.quote(command)}"
        )


def _shell_intercepts_signals(command: str) -> bool:
    return bool(INLINE_SCRIPT_PATTERN.match(command)) and not re.search(r"\b(exec|trap) ", command)
