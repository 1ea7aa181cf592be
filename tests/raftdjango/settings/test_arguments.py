"""An invalid argument raises an error that explains the fix."""

import inspect
import re

import pytest
from django.core.exceptions import ImproperlyConfigured

from raftdjango.settings import configure, configure_production
from tests import ROOT
from tests.raftdjango.settings.projects import (
    ALL_FEATURES,
    SITE,
    configured,
    in_production,
    project,
)

WRONG_VALUES = {
    "cache": ["False", 1, None],
    "keep_lock": ["yes"],
    "database": [True, "", ":memory:"],
    "public_uploads": [True, ["/avatars"], [""], [1]],
    "name": ["My Site", "", "../etc", None],
    "domain": ["https://example.com", "example.com:443", "a.com,b.com", "*", [], None, "müller.de"],
    "machines": [["10.0.0.1"], {}, {"a": "x", "b": "x"}, {"n1": "root@10.0.0.1"}, {1: "x"}],
    "backups": ["backups", "/code/backups", "", True, "ftp://host", "s3://key:hunter2@bucket"],
    "alerts": ["ops", "a@example.com, b@example.com", [("Ops", "ops@example.com")], True],
    "mail": ["mail.example.com", "smtp://user:hunter2@host", "smtp://host:port", True],
    "ssh_user": ["admin@host", "-o"],
    "data_dir": ["data", 1],
    "balancer": ["lb.example.com", "10.0.0.9:80", "", [], True],
    "proxy": ["caddy"],
    "https": ["no"],
}


def call(**arguments):
    if arguments.keys() <= inspect.signature(configure).parameters.keys():
        return configured(project(), uploads=True, **arguments)
    return in_production(project(), **arguments)


@pytest.mark.parametrize(
    ("name", "value"), [(name, value) for name in WRONG_VALUES for value in WRONG_VALUES[name]]
)
def test_the_example_in_the_error_works(name, value):
    with pytest.raises(ImproperlyConfigured, match=f"'{name}' is invalid") as caught:
        call(**{name: value})
    assert "hunter2" not in str(caught.value)
    example = str(caught.value).partition(" as in ")[2].removesuffix(".")
    assert eval(f"call({example})", project(call=call))


@pytest.mark.parametrize(
    ("mistake", "advice"),
    [
        (lambda: configure(cache=True), r"Pass globals\(\)"),
        (lambda: configure(globals), r"Pass globals\(\)"),
        (lambda: configure(project(), True), "by name"),
        (lambda: configure({}), "Move the call to the end"),
        (lambda: configure(project(), upload=True), "Did you mean 'uploads'"),
        (lambda: configure(project(), redis=False), "Its arguments are: cache, uploads"),
        (lambda: configure(project(), public_uploads=["a/"]), "Add uploads=True"),
        (lambda: configure_production(project(), **SITE), r"Call configure\(globals"),
        (lambda: configure_production(project(), name="a"), "requires the argument 'domain'"),
        (lambda: call(domain="müller.de"), "xn-- form"),
        (lambda: call(domain="*.example.com"), "leading dot"),
        (lambda: call(balancer="10.0.0.9", proxy=False), "Remove one of the two"),
        (lambda: call(backups="s3://bucket?secret_key=a"), "endpoint_url"),
    ],
)
def test_a_wrong_call_names_the_fix(mistake, advice):
    with pytest.raises(ImproperlyConfigured, match=advice):
        mistake()


def test_the_reference_names_every_computed_setting():
    page = (ROOT / "docs/ref/settings.md").read_text()
    settings = in_production(configured(project(), **ALL_FEATURES))
    assert {*settings, *settings["RAFTDJANGO"]} <= set(re.findall(r"\w+", page))
