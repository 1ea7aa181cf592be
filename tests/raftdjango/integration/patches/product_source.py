"""Helpers that parse and inspect the product's source code."""

from __future__ import annotations

import ast
import gc
import re
from functools import cache
from pathlib import Path

import django

from tests import ROOT

PRODUCT = ROOT / "raftdjango"


def last_part(name: str) -> str:
    return re.split("[.:#]", name)[-1]


def importable_files(directory: Path) -> list[Path]:
    """Return the source files in a directory, except those that need a newer Django."""
    paths = directory.rglob("*.py")
    return [p for p in paths if django.VERSION >= (6, 0) or p.parent.name != "django_tasks"]


@cache
def sources() -> dict[str, ast.Module]:
    paths = [p for p in importable_files(PRODUCT) if not p.stem.endswith("_pb2")]
    # The garbage collector would scan the growing trees again and again.
    gc.disable()
    try:
        return {str(path.relative_to(PRODUCT)): ast.parse(path.read_text()) for path in paths}
    finally:
        gc.freeze()
        gc.enable()


def is_self(node: ast.expr) -> bool:
    return getattr(getattr(node, "func", node), "id", "") in {"self", "cls", "super"}


def module_of(file: str) -> str:
    return "raftdjango." + file.removesuffix(".py").replace("/", ".").removesuffix(".__init__")
