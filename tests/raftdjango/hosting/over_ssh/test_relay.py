"""A machine's `raftctl` shows its output, progress and questions on the developer's computer."""

import shlex
import sys
from contextlib import ExitStack

import pytest

from raftdjango.cli import context
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.remote import inspection
from raftdjango.hosting.over_ssh.relay import run_raftctl
from raftdjango.hosting.over_ssh.session import Session
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import UsageError
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests.raftdjango.hosting.over_ssh.machines import NEW, error_of, run

pytestmark = pytest.mark.needs("ssh")

CONVERSATION = """
from django.core.management import BaseCommand
from raftdjango.cli.relayed_terminal import RelayedTerminal
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import command
terminal = RelayedTerminal(BaseCommand(), wants_json=False, assume_yes=False)
terminal.say("top-secret staging: " + command("status"))
progress = terminal.step("Copying")
for done in range(1001):
    progress(done, 1000)
terminal.confirm("Use top-secret?")
try:
    terminal.require("Skip it?", "--skip")
except OperationAborted as error:
    terminal.report({"reason": str(error)})
"""


@pytest.fixture
def dialog():
    return Dialog()


@pytest.fixture
def session(hosts, dialog, monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "--site staging")
    hosts[0].write("etc/shop.env", "SECRET_KEY=top-secret\nSTAGE=staging\n")
    with ExitStack() as cleanup:
        yield Session(context.read_config(), Console(dialog), cleanup)


def test_output_progress_and_questions_arrive_while_the_command_runs(hosts, session, dialog):
    hosts[0].on_manage(shlex.join([sys.executable, "-c", CONVERSATION]))
    machine = next(session.machines())
    steps = []
    dialog.step = lambda label: lambda done, total: steps.append((label, done))

    def confirm(question):
        dialog.say(question)
        assert machine.call(inspection.read_env_file)

    dialog.confirm = confirm
    result = run_raftctl(session, machine, ["restore"], dialog)

    result.check()
    assert dialog.messages == [
        "[hidden] [hidden]: raftdjango status --site staging",
        "Use [hidden]?",
    ]
    assert steps == [("Copying", done) for done in range(0, 1001, 10)]
    assert "Pass --skip" in result.report["reason"]


def test_plain_output_is_redacted_and_an_error_names_its_machine(hosts, session, dialog):
    machine = next(session.machines())
    hosts[0].on_manage("printf top-; printf secret; echo CommandError: Not now. >&2; exit 2")
    with pytest.raises(UsageError, match=r"^n1: Not now\.$"):
        run_raftctl(session, machine, ["history"], dialog).check()
    assert dialog.messages == ["[hidden]"]


def test_a_machine_of_the_previous_release_gets_only_commands_that_mean_the_same_to_it(hosts):
    hosts[0].install(NEW, "0.9.0")
    hosts[0].on_manage('echo "$@"')
    assert run("verify", "--node=n1", "--all").stdout == "raftctl verify --skip-checks --all\n"
    assert "To upgrade the machines, run 'raftdjango deploy'" in error_of("history", "--node=n1")
    hosts[0].install(NEW)
    assert run("history", "--node=n1").stdout == "raftctl history --skip-checks\n"


def test_commands_that_store_their_messages_do_not_get_the_site_option(hosts, capfd):
    hosts[0].on_manage(f'echo "${{{SITE_OPTION_VARIABLE}-unset}}"')
    for command in ("raftctl status", "raftctl alerts", "shell"):
        run("manage", "--site=staging", *command.split())
    assert capfd.readouterr().out.splitlines() == ["--site staging", "unset", "unset"]
