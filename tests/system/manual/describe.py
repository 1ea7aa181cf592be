"""A program that describes modules as JSON: `python describe.py MODULE...`.

It runs in a separate process because `raftdjango.celery` needs different settings from the rest of
the test suite.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import importlib
import inspect
import json
import sys
import textwrap
from typing import Any

import django
from django.conf import settings

PACKAGES = ("raftdjango", "raftcore")


class Source(str):
    """A default value that `inspect.Signature` prints without quotes."""

    def __repr__(self) -> str:
        return str(self)


def signature(function: Any, *, is_method: bool = False) -> str:
    """Return the parameters as the manual writes them: with defaults, without annotations."""
    parameters = list(inspect.signature(function).parameters.values())[is_method:]
    plain = [
        parameter.replace(annotation=parameter.empty, default=default(parameter))
        for parameter in parameters
    ]
    return str(inspect.Signature(plain))


def default(parameter: inspect.Parameter) -> Any:
    value = parameter.default
    if isinstance(value, enum.Enum):
        return Source(f"{type(value).__name__}.{value.name}")
    if repr(value) == "<factory>":
        return Source("...")
    return Source(json.dumps(value)) if isinstance(value, str) else value


def is_ours(thing: Any) -> bool:
    return str(getattr(thing, "__module__", "")).startswith(PACKAGES)


def assigned_attributes(constructor: Any) -> list[str]:
    tree = ast.parse(textwrap.dedent(inspect.getsource(constructor)))
    attributes = (node for node in ast.walk(tree) if isinstance(node, ast.Attribute))
    return [
        node.attr
        for node in attributes
        if isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self"
    ]


def members(cls: type) -> dict[str, str]:
    """Return the signature of each method, and "" for each attribute.

    Private names are omitted, as are members that a base class from another package also has.
    """
    names: list[str] = []
    for base in filter(is_ours, cls.__mro__):
        names += [*vars(base), *inspect.get_annotations(base)]
        if not dataclasses.is_dataclass(base) and is_ours(vars(base).get("__init__")):
            names += assigned_attributes(base.__init__)
    foreign = {name for base in cls.__mro__ if not is_ours(base) for name in vars(base)}
    found = {}
    for name in names:
        if not name.startswith("_") and name not in foreign:
            member = getattr(cls, name, None)
            is_callable = inspect.isfunction(member) or inspect.ismethod(member)
            is_method = inspect.isfunction(inspect.getattr_static(cls, name, None))
            found[name] = signature(member, is_method=is_method) if is_callable else ""
    return found


def describe(thing: Any) -> dict[str, Any]:
    if not (inspect.isclass(thing) and is_ours(thing)):
        parameters = signature(thing) if inspect.isfunction(thing) else ""
        return {"is_class": False, "signature": parameters, "members": {}, "bases": []}
    has_constructor = is_ours(thing.__init__) and not issubclass(thing, enum.Enum)
    return {
        "is_class": True,
        "signature": signature(thing.__init__, is_method=True) if has_constructor else "",
        "members": members(thing),
        "bases": [base.__name__ for base in thing.__mro__[1:]],
    }


def describe_module(name: str) -> dict[str, Any]:
    module = importlib.import_module(name)
    return {export: describe(getattr(module, export)) for export in module.__all__}


if __name__ == "__main__":
    celery_apps = ["raftdjango.celery", "django_celery_beat", "django_celery_results"]
    settings.configure(INSTALLED_APPS=["raftdjango", *celery_apps])
    django.setup()
    json.dump({name: describe_module(name) for name in sys.argv[1:]}, sys.stdout)
