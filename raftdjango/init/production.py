"""Chooses the arguments of `configure_production()`."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.init.errors import InitError
from raftdjango.init.text import format_arguments

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Callable, Iterator

    from raftdjango.init.dialog import Dialog
    from raftdjango.init.errors import Obstacles
    from raftdjango.init.survey import Survey

OPTIONS = (
    "container",
    "name",
    "domain",
    "machines",
    "balancer",
    "backups",
    "alerts",
    "mail",
    "ssh_user",
    "production_settings",
)
"""The options that imply `--production`."""
MANIFEST_OPTIONS = {"container", "kubernetes", "production_settings"}
"""The options with which a site that is already configured asks for its manifest."""
STORAGE_EXTRAS = {"s3": "s3", "gs": "google", "azure": "azure"}
"""The extra of django-storages for each kind of bucket."""
LINE_LENGTH = 100
PRODUCTION_FLAGS = "--production or --no-production"


@dataclass(frozen=True)
class Production:
    """The arguments of `configure_production()`."""

    name: str
    domain: str
    machines: dict[str, str]
    """The machines' addresses. A site in containers has none."""
    balancer: str | list[str] | None
    backups: str | None
    alerts: str | list[str] | None
    mail: str | None
    ssh_user: str | None

    @property
    def is_container(self) -> bool:
        return not self.machines

    @property
    def packages(self) -> set[str]:
        """The packages that these arguments require."""
        extra = STORAGE_EXTRAS.get(str(self.backups).partition("://")[0])
        packages = {f"django-storages[{extra}]"} if extra else set()
        # A container has no proxy that serves the static files.
        return packages | {"whitenoise"} if self.is_container else packages

    @property
    def deploy_options(self) -> str:
        """The options that the first deploy needs because of these arguments."""
        uses_s3 = str(self.backups).startswith("s3://") and not self.is_container
        return "--env AWS_ACCESS_KEY_ID --env AWS_SECRET_ACCESS_KEY" if uses_s3 else ""

    def notes(self) -> Iterator[str]:
        """Yield what the user should know about these arguments before the first deploy."""
        if len(self.machines) == 1:
            yield (
                "With one machine, the site is down whenever that machine is down. To grow, add "
                "two addresses to 'machines' in the production settings, and deploy."
            )
            if "://" not in str(self.backups):
                yield (
                    "If the machine is lost, only backups that are stored elsewhere can bring "
                    "the data back. To use a bucket, pass --backups s3://BUCKET."
                )
        if self.deploy_options:
            yield (
                "The machines need the bucket's credentials. Export them, and add these options "
                f"to the first deploy: {self.deploy_options}"
            )

    def lines(self, processes: dict[str, str]) -> list[str]:
        """Return the source code of the call, and the comment above it."""
        site = {"name": self.name, "domain": self.domain}
        network: dict[str, object] = {"machines": self.machines}
        if self.is_container:
            network = {"container": True}
        operations = {"backups": self.backups, "alerts": self.alerts}
        if self.ssh_user:
            site["ssh_user"] = self.ssh_user
        if self.balancer:
            network["balancer"] = self.balancer
        if self.mail:
            operations["mail"] = self.mail
        opening = "configure_production("
        indent = " " * len(opening)
        groups = [
            ["globals()", *format_arguments(site)],
            format_arguments(network),
            format_arguments({"processes": processes} if processes else {}),
            format_arguments(operations),
        ]
        rows = [row for group in groups for row in _fill(group, LINE_LENGTH - len(opening))]
        call = opening + f",\n{indent}".join(rows) + ")"
        return call.split("\n")


def _fill(arguments: list[str], width: int) -> list[str]:
    """Join arguments into rows that leave room for a comma. An argument is never split."""
    rows: list[str] = []
    for argument in arguments:
        if rows and len(f"{rows[-1]}, {argument},") <= width:
            rows[-1] += f", {argument}"
        else:
            rows.append(argument)
    return rows


def choose_production(survey: Survey, options: Namespace, dialog: Dialog) -> Production | None:
    """Return the arguments, or None if this run does not configure production."""
    if not _is_wanted(survey, options, dialog):
        return None
    if PRODUCTION_FLAGS in dialog.choices:
        dialog.needs_rehearsal = True  # The first rehearsal has assumed the other answer.

    def answer(option: str, question: str, default: str | None = None) -> str:
        given = getattr(options, option)
        if isinstance(given, list):
            return " ".join(given)
        return given or dialog.ask(question, f"--{option.replace('_', '-')}", default=default)

    name = answer("name", "What should the site's services be called?", _default_name(survey))
    domain = answer("domain", "What is the site's domain, such as www.example.com?")
    machines: dict[str, str] = {}
    balancer, ssh_user = " ".join(options.balancer or ["none"]), "none"
    if not _uses_containers(options, dialog):
        machines, balancer, ssh_user = _ask_about_servers(answer, dialog.obstacles)
    backups = answer(
        "backups",
        "Where should backups go? Enter a bucket such as s3://mysite-backups, a directory on a "
        "network file system that all machines mount, or 'none'.",
    )
    alerts = answer("alerts", "Which email addresses should get alerts? You can answer 'none'.")
    mail = answer(
        "mail",
        "Which server sends email, such as smtp://user@mail.example.com:587? With 'none', the "
        "project's own email settings apply.",
        "none",
    )
    return Production(
        name=name,
        domain=domain,
        machines=machines,
        balancer=_optional_items(balancer),
        backups=_optional(backups),
        alerts=_optional_items(alerts),
        mail=_optional(mail),
        ssh_user=_optional(ssh_user),
    )


def _uses_containers(options: Namespace, dialog: Dialog) -> bool:
    for_servers = options.machines or options.ssh_user
    if (options.container or options.kubernetes) and for_servers:
        dialog.obstacles.add(
            "--container and --kubernetes cannot be combined with --machines or --ssh-user. A "
            "container gets its peers from the variable RAFTDJANGO_PEERS."
        )
    if options.kubernetes and options.container is None:
        return True
    if options.container is not None or for_servers:
        return bool(options.container)
    return dialog.confirm(
        "Will the site run in containers? Otherwise, raftdjango installs it on your own Debian or "
        "Ubuntu servers.",
        "--container or --machines",
        default=False,
    )


def _ask_about_servers(
    answer: Callable[..., str], obstacles: Obstacles
) -> tuple[dict[str, str], str, str]:
    addresses = answer(
        "machines",
        "What are the machines' addresses? Separate them with spaces. You can start with one "
        "machine and add two later, or start with three, which survive the loss of any one.",
    )
    machines = {"n1": "10.0.0.1"}  # If the answer is invalid, this lets the other checks run.
    with obstacles.collect():
        machines = parse_machines(addresses)
    balancer = answer(
        "balancer",
        "If a load balancer terminates TLS, which addresses or networks does it connect from? "
        "With 'none', the machines serve HTTPS themselves.",
        "none",
    )
    ssh_user = answer(
        "ssh_user", "Which user logs in over SSH? With 'none', ~/.ssh/config decides.", "none"
    )
    return machines, balancer, ssh_user


def _is_wanted(survey: Survey, options: Namespace, dialog: Dialog) -> bool:
    if options.production is False:
        return False
    given = {name for name in ("production", "kubernetes", *OPTIONS) if getattr(options, name)}
    if existing := _find_cluster_settings(survey, options.production_settings):
        if given - (MANIFEST_OPTIONS if options.kubernetes else set()):
            dialog.notes.append(
                f"{existing} already configures production, so the production options were "
                "ignored. To change a value, edit that module."
            )
        return False
    if given or survey.is_set_up:
        return bool(given)
    return dialog.confirm(
        "Configure production now? You need the site's domain. You can also do this later.",
        PRODUCTION_FLAGS,
        default=False,
    )


def _find_cluster_settings(survey: Survey, selected: str | None) -> str | None:
    for module in survey.modules.others:
        if module.info and module.info.has_nodes and selected in {None, module.name, *module.bases}:
            return module.name
    return None


def _default_name(survey: Survey) -> str:
    name = survey.settings.module.partition(".")[0]
    if name in {"conf", "config", "core", "project"} or "settings" in name:
        name = survey.project.name
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")


def parse_machines(text: str) -> dict[str, str]:
    """Convert a list of `ADDRESS` or `ID=ADDRESS` items. The default ids are n1, n2 and so on."""
    machines = {}
    for number, item in enumerate(_split(text), 1):
        node_id, _, address = item.rpartition("=")
        node_id = node_id or f"n{number}"
        if node_id in machines:
            raise InitError(f"Two machines have the id {node_id}. Give each machine its own id.")
        machines[node_id] = address
    if not machines:
        raise InitError("List the address of at least one machine with --machines.")
    return machines


def _split(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _optional(answer: str) -> str | None:
    return None if answer.lower() == "none" else answer


def _optional_items(answer: str) -> str | list[str] | None:
    items = _split(answer)
    return items if len(items) > 1 else _optional(answer)
