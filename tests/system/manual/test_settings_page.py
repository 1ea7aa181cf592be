"""The reference lists every setting, with the value that a new site gets from `init`."""

from __future__ import annotations

import ast
import inspect
import re
from dataclasses import asdict
from typing import Any

import pytest

from raftdjango import conf
from raftdjango.settings import configure, configure_production
from raftdjango.settings.deploy import LETS_ENCRYPT_URL, RULES, parse_deploy
from tests import ROOT
from tests.raftdjango.init.conftest import requirements_plan, site  # noqa: F401
from tests.raftdjango.settings.projects import project

PAGE = (ROOT / "docs/ref/settings.md").read_text()
ANSWERS = [
    "--name=shop",
    "--domain=www.example.com",
    "--machines=10.0.0.1,10.0.0.2,10.0.0.3",
    "--backups=/mnt/nas",
    "--alerts=ops@example.com",
]
EMPTY = (None, "", (), {})
DESCRIBED = {
    "Let's Encrypt": LETS_ENCRYPT_URL,
    '`RAFTDJANGO_NODE_ID`, or else `"n1"`': "n1",
    "`RAFTDJANGO_SECRET`": "the secret",
    "The variable of that name": "the token",
    "`False`, or `True` with `celery=True`": False,
    "This node's address in `NODES`": "",
    "`raft`, next to the first replicated database": conf.Settings().data_dir,
    "only this node": {},
    "certifi's bundle": "",
    "`True` if you use Celery": False,
    "`True` if you use Channels": False,
    "Your task queue's workers, if it needs any": None,
    "`/srv/NAME/data`, or `/data` in a container": None,
}
"""The values that the page describes in words, as they are before any fallback is applied."""
INTERNAL_VARIABLES = {
    "AWAIT_ALL_PEERS",
    "BEAT_SUPERVISOR",
    "CLAIM_FILE",
    "JOB_LOCK",
    "SERVING_FILE",
    "DEPLOYING",
    "ON_DEMAND",
    "PAUSE_SIGNAL",
    "RELAY",
    "RELEASE",
    "SCRATCH_DATABASES",
    "SERVICE",
    "SITE_OPTION",
    "TEST_DATABASES",
    "TYPED_IN",
    "UP_TO_DATE_FILE",
}
"""The `RAFTDJANGO_*` variables that only raftdjango itself sets."""


def documented(heading: str) -> dict[str, str]:
    """Map each name in the tables of a section to the text in its second column."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+?) \|", section, re.MULTILINE)
    assert len(rows) == len(dict(rows))
    return dict(rows)


def describes(text: str, value: object) -> bool:
    if text in DESCRIBED:
        return DESCRIBED[text] == value
    if text.lower() == "not set":
        return value in EMPTY
    if text.startswith("From `"):
        return bool(value)
    literal = ast.literal_eval(text.strip("`").replace("NAME", "shop"))
    return repr(literal) == repr(list(value) if isinstance(value, tuple) else value)


def key_values(options: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the values of all keys for a `RAFTDJANGO` setting, by the heading of their section."""
    settings = conf.Settings(**{key.lower(): value for key, value in options.items()})
    return {"`RAFTDJANGO`": asdict(settings), "`DEPLOY`": asdict(parse_deploy(options))}


def parameters(function: Any) -> dict[str, Any]:
    """Return the default of each keyword argument."""
    found = inspect.signature(function).parameters.values()
    return {item.name: item.default for item in found if item.kind is item.KEYWORD_ONLY}


@pytest.fixture
def init_arguments(site: Any) -> dict[str, dict[str, Any]]:  # noqa: F811
    """The arguments that `init` passes to each function, if the user accepts its suggestions."""
    diff = site.plan(*ANSWERS).replace(" + ", " ")
    calls = re.findall(r"\+(configure\w*)\(globals\(\), (.*?)\)", diff)
    return {name: eval(f"dict({arguments})") for name, arguments in calls}


def test_every_key_is_documented() -> None:
    assert {*documented("`RAFTDJANGO`"), "DEPLOY"} == set(conf.KEYS)
    assert documented("`DEPLOY`").keys() == RULES.keys()


@pytest.mark.parametrize("function", [configure, configure_production])
def test_every_argument_is_documented(function: Any) -> None:
    assert documented(f"`{function.__name__}()`").keys() == parameters(function).keys()


def test_every_environment_variable_is_documented() -> None:
    code = "".join(path.read_text() for path in ROOT.glob("raftdjango/**/*.py"))
    used = set(re.findall(r'"RAFTDJANGO_([A-Z_]+)"', code))
    listed = re.findall(r"^\| `RAFTDJANGO_(\w+)`", PAGE, re.MULTILINE)
    assert set(listed) == used - INTERNAL_VARIABLES


@pytest.mark.cluster
def test_documented_values_are_those_of_a_new_site(
    init_arguments: dict[str, dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTDJANGO_SECRET", "the secret")
    monkeypatch.setenv("MONITORING_TOKEN", "the token")
    settings = project()
    for function in (configure, configure_production):
        arguments = parameters(function) | init_arguments[function.__name__]
        for name, text in documented(f"`{function.__name__}()`").items():
            assert text == "Your answer" or describes(text, arguments[name]), name
        function(settings, **arguments)

    for heading, values in key_values(settings["RAFTDJANGO"]).items():
        for key, text in documented(heading).items():
            assert describes(text.partition(" (bare: ")[0], values[key.lower()]), key


def test_documented_values_are_those_of_a_bare_site() -> None:
    for heading, values in key_values({"DEPLOY": {"NAME": "shop"}}).items():
        for key, text in documented(heading).items():
            assert describes(text.split(" (bare: ")[-1].removesuffix(")"), values[key.lower()]), key
