"""Spell the commands that messages recommend, so that they work for whoever reads the message.

A message names a task, and never writes out a command. It gives the task and its arguments as the
`raftdjango` script takes them, one word per argument and without quotes:

    f"To check the progress, {instruction('status')}."
    f"To start over, {instruction('set-aside', '--all', node=name)}."
    f"To undo the change, run: {command('restore', time, '--missing-rows', label)}"

`instruction()` returns a clause that also says where to run the command. Prefer it, because some
readers have no command for `deploy`, `logs`, `stop` and the like, and get words instead.
`command()` returns only the command line. For `set-aside --all` on the node n2, they give:

| Reader      | Instruction                                                                  |
|-------------|------------------------------------------------------------------------------|
| `COMPUTER`  | run 'raftdjango set-aside --site qa --node n2 --all'                         |
| `SERVER`    | run 'raftdjango set-aside --site shop.qa --node n2 --all' on your computer   |
| `CONTAINER` | run 'raftdjango set-aside --all' in the container of n2                      |
| `OWN_TOOLS` | run 'manage.py raftctl set-aside --all' on n2                                |

* `node` is a node's id, `HERE`, `EACH` or `ANOTHER`. Pass it if the machine matters.
* The task `manage` runs a management command. The task `raftctl` runs a command on the node
  itself, which is needed if the command names a file on that machine.
* The task `join` makes an empty machine join the cluster.
* `RAFTDJANGO_MANAGE_COMMAND` replaces `manage.py` for `OWN_TOOLS`. If it contains `{node}`, the
  command itself selects the node, as is necessary when several nodes share a computer.
* Both functions detect the reader. Code that serves only one kind of site names the reader
  instead, as in `COMPUTER.command("rollback")`.

A text that is stored or sent, such as a raftnode's problem or an email, is spelled by the process
that writes it. That spelling names the site's settings module, so it works for every operator of
the site. Such a text should name its node, because "this machine" may not be the reader's.
Finished texts are never rewritten, because they may quote the user's data or come from a node of
another release. Don't use this module for a text that nodes compare, such as an apply result.

`tests/raftdjango/utils/test_advised_commands.py` finds every call, and passes each spelling to
the real parser. Write the task and the names of options as literals, so that it can check them.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

SERVICE_VARIABLE = "RAFTDJANGO_SERVICE"
"""The environment variable that names the raftnode's systemd service."""
NODE_ID_VARIABLE = "RAFTDJANGO_NODE_ID"
MANAGE_VARIABLE = "RAFTDJANGO_MANAGE_COMMAND"
"""The shell command with which the operator runs `manage.py`. `{node}` stands for a node's id."""
SITE_OPTION_VARIABLE = "RAFTDJANGO_SITE_OPTION"
"""Set by the console script to the option that selects its site, which is "" for production."""
LOCAL_VARIABLE = "RAFTDJANGO_LOCAL"
"""Makes the console script act on this machine's node. Our Dockerfile sets it."""
LOCAL_OPTION = "--local"
_STORING_COMMANDS = frozenset({"alerts", "autobackup"})
"""The commands whose messages are stored or emailed, and therefore have other readers."""

HERE = "this machine"
"""The `node` on which this process runs."""
EACH = "each machine"
"""The `node` of a command that the reader repeats for all machines."""
ANOTHER = "another member"
"""The `node` of a command that changes the membership of the machine that the message concerns."""
FOR_ONE_MACHINE = frozenset({"adopt", "clone", "recover", "set-aside", "vacuum"})
"""The commands that act on a machine's own files. Their `node` defaults to `HERE`."""

UPGRADE_STEPS = "\"To upgrade\" in the changelog of 0.10 (see 'raftdjango help changelog')"
REMOVAL_ADVICE = f"Delete it, and follow {UPGRADE_STEPS}."


class Reader(Enum):
    """The ways in which people operate a site."""

    COMPUTER = auto()
    """Has typed a `raftdjango` command on the developer's computer."""
    SERVER = auto()
    """Reads what a deployed machine has written, and answers from the developer's computer."""
    CONTAINER = auto()
    """Runs commands inside the site's containers."""
    OWN_TOOLS = auto()
    """Runs `manage.py` on the machines, or in development."""

    @property
    def can_deploy(self) -> bool:
        """Whether `raftdjango deploy` manages the site's machines and members."""
        return self in {COMPUTER, SERVER}

    def command(self, task: str, *arguments: object, node: str | None = None) -> str:
        """Return the command line that performs a task."""
        words = [task, *map(str, arguments)]
        if self is OWN_TOOLS:
            return _own_command(_systemd_words(words) or _own_words(words), node)
        if task == "raftctl":
            words.insert(0, "manage")
        elif task == "join":
            words, node = ["deploy" if self.can_deploy else "restart"], None
        if self is CONTAINER:
            return _join(["raftdjango", *words])
        options = [*shlex.split(site_option()), *_node_option(words, node)]
        return _join(["raftdjango", words[0], *options, *words[1:]])

    def instruction(self, task: str, *arguments: object, node: str | None = None) -> str:
        """Return an imperative clause that says how and where to perform a task."""
        line = self.command(task, *arguments, node=node)
        words = _WITHOUT_COMMAND.get(self, {}).get(task)
        if words and not line.startswith("journalctl"):
            return words.format(where=self._location(node))
        quoted = f'"{line}"' if "'" in line else f"'{line}'"
        if self is OWN_TOOLS and _selects_node(line, node):
            return f"run {quoted}"
        return f"run {quoted}{self._location(node)}"

    def _location(self, node: str | None) -> str:
        if self.can_deploy:
            where = " on your computer" if self is SERVER else ""
            return f"{where} for {EACH}" if node == EACH else where
        if node is None:
            return ""
        if self is OWN_TOOLS:
            return f" on {node}"
        containers = {HERE: "this container", EACH: "each container", ANOTHER: "another container"}
        return f" in {containers.get(node, f'the container of {node}')}"


COMPUTER, SERVER, CONTAINER, OWN_TOOLS = Reader
_WITHOUT_COMMAND = {
    CONTAINER: {
        "deploy": "build a new image and update the containers",
        "rollback": "return the containers to the previous image",
        "logs": "read the log{where}",
    },
    OWN_TOOLS: {
        "deploy": "update the code on all machines",
        "rollback": "return all machines to the previous code",
        "logs": "read the log{where}",
        "stop": "stop the raftnode and the application processes{where}",
        "restart": "restart the raftnode and the application processes{where}",
    },
}


def reader() -> Reader:
    """Return who reads the messages of this process."""
    option = os.environ.get(SITE_OPTION_VARIABLE)
    is_local = is_local_by_default()
    if is_deployed_machine():
        return SERVER if option is None or is_local else COMPUTER
    if is_local and not option:
        return CONTAINER
    return OWN_TOOLS if option in {None, LOCAL_OPTION} else COMPUTER


def command(task: str, *arguments: object, node: str | None = None) -> str:
    """Return the command line with which the reader performs a task."""
    return reader().command(task, *arguments, node=node)


def instruction(task: str, *arguments: object, node: str | None = None) -> str:
    """Return an imperative clause that tells the reader how and where to perform a task."""
    return reader().instruction(task, *arguments, node=node)


def adopt_command(*arguments: object) -> str:
    """Return the command that adopts a file on this machine, as the manual spells it."""
    if reader() is OWN_TOOLS:
        return _join(["raftdjango", "adopt", LOCAL_OPTION, *map(str, arguments)])
    if reader().can_deploy:  # There, `adopt` would look for the file on the operator's computer.
        return command("raftctl", "adopt", *arguments, node=HERE)
    return command("adopt", *arguments)


def help_program() -> str:
    """Return the command that displays the manual, which is the same for all sites."""
    if os.environ.get(MANAGE_VARIABLE) and reader() is OWN_TOOLS:
        return command("help")  # The console script may not be on the reader's PATH.
    return "raftdjango help"


def offline_instruction(task: str, *arguments: object, node: str | None = None) -> str:
    """Return `instruction()` for a repair that needs the machine's services to be stopped."""
    clause = instruction(task, *arguments, node=node)
    if reader() is not OWN_TOOLS:
        return clause  # The command stops and starts them itself.
    if task == "recover":  # It says when to start which raftnode.
        return f"stop the remaining raftnodes and {clause}"
    return f"stop the raftnode and the application processes, {clause}, and start them again"


def follow_up_command(task: str, *arguments: object, node: str | None = None) -> str:
    """Return `command()` in a spelling that works wherever the running command was started.

    Use this for the commands in JSON output, which a script on a deployed machine may execute.
    """
    if reader() is not SERVER:
        return command(task, *arguments, node=node)
    wrapper = f"{os.environ[SERVICE_VARIABLE].removesuffix('-raftnode')}-manage"
    sudo = ["sudo"] if shutil.which("sudo") else []
    return _join([*sudo, wrapper, "raftctl", *_raftctl_arguments([task, *map(str, arguments)])])


def _node_option(words: list[str], node: str | None) -> list[str]:
    task = words[0]
    if words == ["status"]:  # This covers all machines, and says more than any one of them.
        return []
    if node is None and task in FOR_ONE_MACHINE:
        node = HERE
    # The console script chooses a machine that is in service.
    if node is None or node == ANOTHER:
        return []
    if node == HERE and is_deployed_machine():
        return ["--node", os.environ.get(NODE_ID_VARIABLE, "NODE")]
    return ["--node", "NODE" if node in {HERE, EACH} else node]


def _systemd_words(words: list[str]) -> list[str] | None:
    """Return the command for a site that runs the units of `raftctl systemd`, if there is one."""
    service = os.environ.get(SERVICE_VARIABLE)
    match words:
        case ["start"] if service:
            return ["systemctl", "start", service]
        case ["logs", "--service", name] if service:
            return ["journalctl", "-u", f"{service.removesuffix('-raftnode')}-{name}"]
    return None


def _own_command(words: list[str], node: str | None) -> str:
    template = os.environ.get(MANAGE_VARIABLE)
    if not template or words[0] != "manage.py":
        return _join(words)
    return f"{template.replace('{node}', _node_id(node) or 'NODE')} {_join(words[1:])}"


def _node_id(node: str | None) -> str | None:
    """Return the id of the node on which a command runs, or None if the reader must choose it."""
    if node is None or node == HERE:
        return os.environ.get(NODE_ID_VARIABLE)
    # Descriptions such as `EACH` contain spaces, and another node's text must not reach a shell.
    return node if re.fullmatch(r"[\w.-]+", node) else None


def _selects_node(line: str, node: str | None) -> bool:
    """Return whether a command line acts on the right node, wherever the reader runs it."""
    template = os.environ.get(MANAGE_VARIABLE, "")
    node_id = _node_id(node)
    if node_id is None or "{node}" not in template:
        return False
    return line.startswith(template.replace("{node}", node_id))


def _own_words(words: list[str]) -> list[str]:
    match words:
        case ["start"]:
            return ["manage.py", "raftnode"]
        case ["join"]:
            return ["manage.py", "raftnode", "--join"]
        case ["manage", *arguments]:
            return ["manage.py", *arguments]
        case [task, *arguments] if site_option() == LOCAL_OPTION and task != "raftctl":
            return ["raftdjango", task, LOCAL_OPTION, *arguments]
        case _:
            return ["manage.py", "raftctl", *_raftctl_arguments(words)]


def _raftctl_arguments(words: list[str]) -> list[str]:
    if words[0] == "raftctl":
        return words[1:]
    # Scripts rely on `raftctl` to back up one database, or to restore one from a backup run.
    options = {word.partition("=")[0] for word in words}
    is_for_site = options.isdisjoint({"--all", "--database", "--missing-rows"})
    needs_all = words[0] == "backup" or (words[0] == "restore" and "--run" in options)
    return [*words, "--all"] if needs_all and is_for_site else words


def _join(words: list[str]) -> str:
    return " ".join(map(shell_quote, words))


def shell_quote(text: str) -> str:
    """Quote a command-line argument for bash, escaping any unprintable characters."""
    if text.isprintable():
        return shlex.quote(text)
    escaped = "".join(map(_escape_character, text))
    return f"$'{escaped}'"


def _escape_character(character: str) -> str:
    """Escape a character, if necessary, for use in a `$'...'` string in bash."""
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(character))


def is_local_by_default() -> bool:
    """Return whether the environment tells the console script to act on this machine's node."""
    return os.environ.get(LOCAL_VARIABLE, "") not in {"", "0"}


def is_deployed_machine() -> bool:
    """Return whether a deploy has set up this machine."""
    match = re.fullmatch(r"([a-z0-9_-]+)-raftnode", os.environ.get(SERVICE_VARIABLE, ""))
    # cron's PATH omits the script's directory.
    path = os.pathsep.join([*os.get_exec_path(), "/usr/local/bin"])
    # A site that was set up by hand has the service, but not the script.
    return match is not None and shutil.which(f"{match[1]}-manage", path=path) is not None


def is_read_by_operator(arguments: Sequence[str]) -> bool:
    """Return whether only the operator reads the messages of `manage.py` with these arguments."""
    # The project's own commands could store any message, for example in a task's result.
    return "raftctl" in arguments[:1] and _STORING_COMMANDS.isdisjoint(arguments)


def is_for_console_script() -> bool:
    """Return whether this process works for a `raftdjango` command that someone has typed."""
    return SITE_OPTION_VARIABLE in os.environ


def site_option() -> str:
    """Return the option with which the console script selects the site of this process.

    Without it, the advice of a staging site would be carried out in production.
    """
    module = os.environ.get("DJANGO_SETTINGS_MODULE") or "SITE"
    default = "" if reader() is CONTAINER else f"--site {shlex.quote(module)}"
    return os.environ.get(SITE_OPTION_VARIABLE, default)
