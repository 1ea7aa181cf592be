"""Every command that the product or its manual advises is accepted by the real parser."""

import ast
import itertools
import re
from functools import cache

import pytest

from raftdjango.cli.catalog import COMMANDS
from raftdjango.utils import advice
from raftdjango.utils.manual.pages import page_files
from tests import ROOT
from tests.raftdjango.utils.command_lines import check_line

pytestmark = pytest.mark.extended

PACKAGE = ROOT / "raftdjango"
SPELLING_CALL = re.compile(
    r"(?:advice\.)?(?:(?P<reader>COMPUTER|SERVER|CONTAINER|OWN_TOOLS)\.)?"
    r"(?P<function>command|follow_up_command|instruction|offline_instruction)"
)
DATABASE = [[], ["--database", "default"]]
UNPACKED = {
    # The values of the arguments that calls unpack. The first pattern that matches is used.
    r"set-aside .*options": [["--all"], ["--database", "default"]],
    r"\*(subject\.)?(database|option\b)|resync \*arguments": DATABASE,
    r"\*tables|\*columns": [["shop.Order.price"]],
    r"_source_options|restore \*options": [[], ["--database", "default", "--timeline", "1"]],
    r"\*skip": [[], ["--skip", "n2"]],
    r"--undo \*": [["default:7"]],
    r"\*exclusions": [[], ["--exclude", "files"]],
    r"latest \*options": [[], ["--same-site"]],
    r"restore .*has_archive": [[], ["--run"]],
}
BUILT_AT_RUN_TIME = {"cli/operation.py", "ops/restore/backup_files.py"}
"""These modules repeat the user's own arguments, and their tests run the resulting commands."""
SITE_COMMANDS = "|".join(name for name, item in COMMANDS.items() if item.uses_ssh)
WRITTEN_OUT = re.compile(
    rf"manage\.py raft(?:ctl|site|node)|-manage [a-z]|(?:'|: |^ +)raftdjango (?:{SITE_COMMANDS})\b",
    re.MULTILINE,
)
MAY_WRITE_OUT = {
    "formats/data_dir/replica_marker.py": "The text is stored in a file.",
    "hosting/deploy/environment.py": "The text identifies saved files.",
    "init/command.py": "The new site is production, and the reader is on the computer.",
    "init/plan.py": "The text names the command.",
    "cli/commands/load.py": "The text names the command.",
    "management/commands/raftsite.py": "The text names the removed command.",
    "settings/missing_variables.py": "The text names the command.",
    "utils/advice.py": "It spells the commands.",
}
NOT_COMMANDS = {
    "raftdjango deploy authority",  # The name of a certificate.
    "manage.py raftctl COMMAND",
}


@cache
def modules():
    paths = sorted(PACKAGE.rglob("*.py"))
    return {str(path.relative_to(PACKAGE)): ast.parse(path.read_text()) for path in paths}


@cache
def spelling_calls():
    """Return the module, the match of `SPELLING_CALL`, and the syntax tree of each call."""
    return [
        (name, match, node)
        for name, tree in modules().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and name != "utils/advice.py"
        if (match := SPELLING_CALL.fullmatch(ast.unparse(node.func)))
    ]


def argument_lists(call):
    """Return the lists of words that a call may pass. `1` is a valid name, index and path."""
    texts = [str(getattr(item, "value", "")) for item in call.args]
    choices = []
    for index, item in enumerate(call.args):
        if isinstance(item, ast.Constant):
            choices.append([[item.value]])
        elif isinstance(item, ast.Starred):
            context = f"{texts[index - 1]} {ast.unparse(item)}"
            found = [values for key, values in UNPACKED.items() if re.search(key, context)]
            assert found, f"Add the possible values to UNPACKED: {context}"
            choices.append(found[0])
        else:
            choices.append([["1"]])
    return [list(itertools.chain(*parts)) for parts in itertools.product(*choices)]


def node_of(call):
    names = {"HERE": advice.HERE, "EACH": advice.EACH, "ANOTHER": advice.ANOTHER}
    nodes = [ast.unparse(item.value) for item in call.keywords if item.arg == "node"]
    return names.get(nodes[0].removeprefix("advice."), "n2") if nodes else None


def rejections(places, *, in_container=False):
    """Return the errors for the lines of a dictionary that maps each line to its origin."""
    errors = []
    for line, place in places.items():
        try:
            check_line(line.replace("COMMAND", "check"), in_container=in_container)
        except Exception as error:
            errors.append(f"{place}: {line}: {error!r}")
    return "\n".join(errors)


@pytest.mark.parametrize(
    ("reader", "option"),
    [
        (advice.COMPUTER, ""),
        (advice.SERVER, "--site shop.qa"),
        (advice.CONTAINER, ""),
        (advice.OWN_TOOLS, ""),
        (advice.OWN_TOOLS, "--local"),
    ],
)
def test_each_spelling_is_accepted(reader, option, monkeypatch):
    monkeypatch.setenv(advice.SITE_OPTION_VARIABLE, option)
    lines = {}
    for module, match, call in spelling_calls():
        if module in BUILT_AT_RUN_TIME or match["reader"] not in {None, reader.name}:
            continue
        for words in argument_lists(call):
            line = reader.command(*words, node=node_of(call))
            # Some readers get words instead of a command.
            if match["function"].endswith("command") or line in reader.instruction(
                *words, node=node_of(call)
            ):
                lines[line] = f"{module}:{call.lineno}"
    assert len(lines) > 40
    assert rejections(lines, in_container=reader is advice.CONTAINER) == ""


def test_the_commands_of_the_deploy_script_are_accepted():
    """The script that runs on the machines cannot import `advice`, and has `site.command()`."""
    lines = {
        "raftdjango " + re.sub(r"\{.*?\}", "1", text): path.name
        for path in (PACKAGE / "hosting/deploy/remote").glob("*.py")
        for text in re.findall(r"site\.command\(f?'(.*?)'\)", path.read_text())
    }
    assert len(lines) > 3
    assert rejections(lines) == ""


def texts_of(tree):
    docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and id(node) not in docstrings:
            yield node.value if isinstance(node.value, str) else ""


def test_no_message_writes_out_a_command():
    found = {
        name for name, tree in modules().items() if any(map(WRITTEN_OUT.search, texts_of(tree)))
    }
    assert found - MAY_WRITE_OUT.keys() == set()
    others = [path for end in ("html", "txt", "yml", "json") for path in PACKAGE.rglob(f"*.{end}")]
    assert others
    assert [path for path in others if WRITTEN_OUT.search(path.read_text())] == []


def commands_in(text):
    """Yield the command lines in a text's code blocks and quotations, unless they are synopses."""
    program = r"(?:raftdjango [a-z]|manage\.py raft)"
    blocks = "\n".join(
        re.findall(r"^ *```(?:sh|console)\n(.*?)```", text, re.MULTILINE | re.DOTALL)
    )
    lines = re.findall(
        rf"(?:^ *|\$ |-- |python )({program}.*)", blocks.replace("\\\n", ""), re.MULTILINE
    )
    quoted = re.findall(rf"`(?:python )?({program}[^`]*)`", text)
    # A sentence may name a command without its required arguments.
    lines += [f"{line} --help" if line.count(" ") == 1 else line for line in quoted]
    for line in lines:
        command = re.split(r" +(?:[#<>|&]|2>)", line)[0]
        if not re.search(r"\[|\.\.\.|…", command):
            yield command


def test_the_manual_and_the_examples_of_the_help_have_valid_commands():
    texts = {name: path.read_text() for name, path in page_files().items()}
    del texts["changelog"]  # It also names removed commands.
    texts["README"] = (ROOT / "README.md").read_text()
    texts["alert rules"] = (PACKAGE / "monitoring/alerts.yml").read_text()
    lines = {line: name for name, text in texts.items() for line in commands_in(text)}
    for command in COMMANDS.values():
        lines |= dict.fromkeys(
            commands_in("\n".join(["```sh", *command.load().examples, "```"])), "--help"
        )
    assert len(lines) > 150
    for text in NOT_COMMANDS:
        del lines[text]
    assert rejections(lines) == ""


@pytest.mark.parametrize(
    ("line", "in_container"),
    [
        ("raftdjango deploy --node n1", False),
        ("raftdjango recover --skip-mising", False),
        ("raftdjango manage raftctl recovery", False),
        ("raftdjango deploy", True),
        ("raftdjango recover --node n1", True),
        ("manage.py raftctl restore --model Order", False),
    ],
)
def test_wrong_commands_are_noticed(line, in_container):
    assert rejections({line: "example"}, in_container=in_container)
