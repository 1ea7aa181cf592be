"""Runs the blocks of docs/guides/bare-setup.md on three copies of a new project.

Each copy stands for a machine. The tests change only the addresses and the secret.
"""

from __future__ import annotations

import re
import secrets
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness.ports import free_ports
from tests.support.waiting import wait_until
from tests.system.manual.terminal import Terminal
from tests.system.recipes.page import Page

pytestmark = pytest.mark.cluster

NODES = ("n1", "n2", "n3")


class Machines:
    """The project `mysite`, and later a copy of it for each node."""

    def __init__(self, directory: Path) -> None:
        self.page = Page("guides/bare-setup.md")
        self.project = directory / "mysite"
        self.terminal = Terminal(directory)
        self._secret = secrets.token_hex()
        self.terminal.run("django-admin startproject mysite; cd mysite\n")

    def add_settings(self, block: str) -> None:
        ports = iter(free_ports(len(NODES)))
        block = re.sub(r"10\.0\.0\.\d:7001", lambda _: f"127.0.0.1:{next(ports)}", block)
        with (self.project / "mysite/settings.py").open("a") as settings:
            settings.write(block)

    def run(self, node: str, commands: str) -> str:
        """Run commands in a node's directory with its variables, and return their output."""
        exports = self.page.take("export ").splitlines()[0]
        exports = exports.replace("n1", node).replace("your-secret", self._secret)
        self.terminal.run(f"cd ../{node}\n{exports}\n{commands}\n")
        return self.terminal.output()

    def evaluate(self, node: str, expression: str) -> str:
        """Return the value of an expression that sees all earlier writes."""
        code = (
            f"import raftdjango.consistency as c\nwith c.linearizable(): print('=', {expression})"
        )
        output = self.run(node, f'python manage.py shell -v 0 -c "{code}"')
        return re.search(r"^= (.*)$", output, re.MULTILINE)[1]

    def start(self) -> None:
        raftnode = self.page.take("export ").splitlines()[1]
        for node in NODES:
            self.terminal.run(f"cp -r ../mysite ../{node}\n")
            self.run(node, f"{raftnode} &")
        wait_until(
            lambda: all(f"raftnode {node} ready" in self.terminal.everything() for node in NODES),
            "the raftnodes",
        )


@pytest.fixture
def machines() -> Iterator[Machines]:
    # The paths of pytest's temporary directories are too long for the nodes' sockets.
    with tempfile.TemporaryDirectory(prefix="bare") as directory:
        machines = Machines(Path(directory))
        yield machines
        machines.terminal.close()
        sys.stdout.write(machines.terminal.everything())  # pytest shows this after a failure.


def test_the_bare_setup_replicates_existing_data_and_survives_a_crash(machines: Machines) -> None:
    page = machines.page
    machines.terminal.run(
        "python manage.py migrate\n"
        "python manage.py shell -c \"User.objects.create(username='old')\"\n"
    )
    machines.add_settings(page.take("NODES"))
    adopt = page.take(" adopt ")
    machines.terminal.run("cp -r ../mysite ../unrenamed\n")
    advice = machines.run("unrenamed", "RAFTDJANGO_NODE_ID=n1 python manage.py raftnode || true")
    (renamed,) = re.findall(r"rename it, for example to (\S+)\. ", advice)
    assert f"rename the file to `{renamed}`" in page.text
    advised = advice.partition("into the cluster with: ")[2].splitlines()[0]
    assert adopt.endswith(re.sub(r"\S+/unrenamed/", "", advised) + "\n")

    machines.terminal.run(f"cd ../mysite; mv db.sqlite3 {renamed}\n")
    machines.start()
    machines.run("n1", adopt)
    machines.run("n2", page.take("manage.py migrate\n"))

    machines.run("n1", "kill -9 $(cat raft/lock)")
    assert machines.evaluate("n2", "User.objects.create(username='new')") == "new"
    assert machines.evaluate("n3", "*User.objects.order_by('pk')") == "old new"


def test_only_the_replicated_model_is_shared(machines: Machines) -> None:
    page = machines.page
    machines.terminal.run("python manage.py startapp flags\n")
    (machines.project / "flags/models.py").write_text(page.take("class Flag"))
    without_engine = re.sub(r'.*\["ENGINE"\].*\n', "", page.take("NODES"))
    machines.add_settings(without_engine + page.take("ROUTERS") + 'INSTALLED_APPS += ["flags"]\n')
    machines.terminal.run("python manage.py makemigrations flags\n")
    machines.start()
    for node in NODES:
        machines.run(node, page.take("--database replicated\n"))

    toggle = "from flags.models import toggle; toggle('beta'); Visit.objects.create(path='/')"
    machines.run("n1", f'python manage.py shell -c "{toggle}"')
    state = "Flag.objects.get().enabled, Visit.objects.count()"
    assert [machines.evaluate(node, state) for node in NODES] == ["True 1", "True 0", "True 0"]


def test_models_can_be_deleted_from_either_database(machines: Machines) -> None:
    page = machines.page
    models = machines.project / "flags/models.py"
    migrate = "python manage.py makemigrations flags\n" + page.take("--database replicated\n")
    list_tables = (
        'python manage.py shell -v 0 -c "from django.db import connections; print('
        "[t for c in connections.all() for t in c.introspection.table_names() if 'flags' in t])\"\n"
    )
    machines.terminal.run("python manage.py startapp flags\n")
    models.write_text(page.take("class Flag"))
    machines.add_settings(page.take("ROUTERS") + 'INSTALLED_APPS += ["raftdjango", "flags"]\n')
    machines.terminal.run(migrate + list_tables)
    assert "['flags_visit', 'flags_flag']" in machines.terminal.output()

    models.write_text("")
    machines.terminal.run(migrate + list_tables)
    assert "[]" in machines.terminal.output().splitlines()

    # A new machine creates the tables before it deletes them.
    machines.terminal.run("rm db.sqlite3\n" + migrate + list_tables)
    assert "[]" in machines.terminal.output().splitlines()
