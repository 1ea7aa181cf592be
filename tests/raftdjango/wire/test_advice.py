"""Messages recommend commands that exist on the machine that produces them."""

import ast
import re
import subprocess
import sys

import pytest

from raftdjango.wire import advice
from tests import ROOT

PACKAGE = ROOT / "raftdjango"
EXEMPT = (
    "wire/advice.py",
    "settings/arguments.py",  # Shows the syntax of a setting.
    "settings/deploy.py",  # Shows the values of a setting.
    "settings/queue_workers.py",  # Produces the values of a setting.
    "checks/compressor.py",  # Shows the value of a setting.
    "checks/commands.py",  # Names a command without recommending it.
    # These run on the developer's computer.
    "cli/",
    "init/",
    "ops/conversion/",
    "hosting/deploy/",
    "hosting/raftsite/",
)
MACHINE_COMMAND = re.compile(r"manage\.py (?!raftctl deploy|raftsite|makemigrations)")
EXEMPT_TEXTS = (
    "This is the DATA_DIR of a replica",  # Stored in a file.
    "Runs a program only once",  # An example in --help.
)
MESSAGES = """
import django
django.setup()
from raftdjango.wire import advice
from raftdjango import conf
from raftdjango.node.problems import Problem, ProblemKind
print(conf.raftctl("verify", "default"))
print(advice.quoted_start_command().strip("'"))
print(advice.gettext("manage.py raftnode; manage.py raftnode --join %s") % "manage.py")
assert not any("manage.py" in Problem.create(kind).next_step for kind in ProblemKind)
assert not any("raftctl replace" in Problem.create(kind).next_step for kind in ProblemKind)
"""


def fixed_commands(source):
    """Return the numbers of the lines whose messages would say manage.py on every machine."""
    nodes = list(ast.walk(ast.parse(source)))
    adapters = {
        alias.asname or alias.name
        for node in nodes
        if isinstance(node, ast.ImportFrom) and node.module == advice.__name__
        for alias in node.names
    }
    allowed = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Call) and getattr(node.func, "id", None) in adapters:
            allowed.update(node.args)
    return [
        node.lineno
        for node in nodes
        if isinstance(node, ast.Constant)
        and node not in allowed
        and MACHINE_COMMAND.search(str(node.value))
        and not node.value.startswith(EXEMPT_TEXTS)
    ]


def test_no_message_has_a_fixed_spelling():
    found = [path.name for path in PACKAGE.rglob("*.html") if "manage.py" in path.read_text()]
    for path in PACKAGE.rglob("*.py"):
        name = path.relative_to(PACKAGE).as_posix()
        if not name.startswith(EXEMPT) and "manage.py" in (source := path.read_text()):
            found += [f"{name}:{line}" for line in fixed_commands(source)]
    assert not found, "Use MANAGE, START_RAFTNODE or gettext from raftdjango.wire.advice."


def test_apply_results_do_not_depend_on_the_machine():
    users = [
        path.name
        for package in ("applier", "entries", "sql", "system_tables", "wire")
        for path in (PACKAGE / package).rglob("*.py")
        if re.search(r"wire(\.| import )advice|\braftctl\(", path.read_text())
    ]
    # The errors of `file_check.py` stop the node, and never become apply results.
    assert users == ["file_check.py"]


@pytest.fixture
def install(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv(advice.SERVICE_VARIABLE, "my-shop-raftnode")

    def install(name, script='echo "${0##*/}" "$@"'):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return install


def test_only_installed_programs_are_recommended(install):
    assert advice.find_commands() == ("manage.py", "manage.py raftnode")
    install("my-shop-manage")
    assert advice.find_commands() == ("my-shop-manage", "systemctl start my-shop-raftnode")


def test_the_advice_runs_on_a_deployed_machine(install):
    for program in ("my-shop-manage", "systemctl"):
        install(program)
    install("sudo", 'printf "root: "; "$@"')
    commands = subprocess.check_output([sys.executable, "-c", MESSAGES], cwd=ROOT, text=True)
    assert subprocess.check_output(["/bin/sh", "-ec", commands], text=True).splitlines() == [
        "root: my-shop-manage raftctl verify",
        "root: systemctl start my-shop-raftnode",
        "root: systemctl start my-shop-raftnode",
        "root: my-shop-manage raftnode --join manage.py",
    ]
