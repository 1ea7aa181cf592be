"""Finds code that depends on what the cluster replaces: local files, Redis and Litestream.

The search compares names only, so it may miss a line or report a harmless one. Its results are
shown to the user, who decides what to do.
"""

from __future__ import annotations

import ast
import re
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.init.modules import parse_file, python_files
from raftdjango.manual import see_help

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator
    from pathlib import Path

    from raftdjango.init.survey import Survey

MAX_LISTED = 8
REDIS_CLIENTS = {"redis", "django_redis", "valkey", "django_valkey"}
REPLICATORS = re.compile(rb"litestream|litefs", re.IGNORECASE)
DEPLOYMENT_FILES = ("*Dockerfile*", "Containerfile", "Procfile", "*.y*ml", "*.toml", "*.sh")


def describe_code(survey: Survey, features: set[str]) -> list[str]:
    """Return the warnings for a run that adds these features."""
    is_first_run = not survey.is_set_up
    searches = {
        describe_path_uses: "uploads" in features,
        _describe_media_root_uses: "uploads" in features or is_first_run,
        _describe_media_routes: "uploads" in features,
        _describe_redis_uses: bool(features & {"cache", "celery", "channels"}),
        _describe_replicators: is_first_run,
    }
    warnings = (search(survey) for search, is_relevant in searches.items() if is_relevant)
    return list(filter(None, warnings))


def describe_path_uses(survey: Survey) -> str | None:
    """Return a warning about the lines that use an upload's path, if there are any."""
    listing = _list_lines(survey, lambda node: _is_upload_path(node, survey.site.file_fields))
    if not listing:
        return None
    return (
        f"These lines appear to use an upload's path, which fails in the cluster: {listing}. "
        "Change them to use the file's open() method. Alternatively, use --no-uploads, and in "
        "production set MEDIA_ROOT to a directory that all machines mount."
    )


def _describe_media_root_uses(survey: Survey) -> str | None:
    """Return a warning about the lines that bypass the default storage, if there are any."""
    settings_files = {
        *survey.settings.loaded_files,
        *(module.path for module in survey.modules.others),
    }
    listing = _list_lines(survey, _uses_local_directory, settings_files)
    if not listing:
        return None
    return (
        f"These lines appear to use MEDIA_ROOT or another local directory directly: {listing}. "
        "A file that they write stays on one machine and is not backed up, and they cannot read "
        "the uploads in the cluster. Change them to use the save() and open() methods of Django's "
        "default_storage, unless all machines will mount that directory."
    )


def _describe_media_routes(survey: Survey) -> str | None:
    """Return a warning about the URL patterns that serve `MEDIA_ROOT`, if there are any."""
    listing = _list_lines(survey, _serves_media_root)
    if not listing:
        return None
    return (
        f"These URL patterns appear to serve MEDIA_ROOT: {listing}. They will keep serving the old "
        "files there, even private or deleted ones, but will find no new uploads. Remove them, "
        f"and serve your uploads from the cluster. {see_help('guides/files')}"
    )


def _describe_replicators(survey: Survey) -> str | None:
    """Return a warning about the files that deploy Litestream or LiteFS, if there are any."""
    root = survey.project.root
    names = set()
    for pattern in DEPLOYMENT_FILES:
        for path in (*root.glob(pattern), *root.glob(f"*/{pattern}")):
            with suppress(OSError):
                if path.is_file() and REPLICATORS.search(path.name.encode() + path.read_bytes()):
                    names.add(survey.project.relative(path))
    if not names:
        return None
    return (
        f"These files mention Litestream or LiteFS: {', '.join(sorted(names)[:MAX_LISTED])}. "
        "Neither tool may use a replicated database, because a change that bypasses the cluster "
        "makes a machine diverge. Remove the tool before you run the site. raftdjango has its own "
        f"continuous backups. {see_help('guides/backups')}"
    )


def _describe_redis_uses(survey: Survey) -> str | None:
    """Return a warning about the lines that import a Redis client, if there are any."""
    listing = _list_lines(survey, _imports_redis)
    if not listing:
        return None
    return (
        f"These lines import a Redis client: {listing}. The cluster does not accept Redis "
        "commands, and the deploy does not install Redis. Change that code to use Django's cache, "
        "or give it its own connection to a Redis server that all machines can reach."
    )


def _is_upload_path(node: ast.AST, file_fields: frozenset[str]) -> bool:
    match node:
        case ast.Attribute(ast.Attribute(attr=owner), "path"):
            return owner in file_fields
        case ast.Attribute(ast.Name("default_storage"), "path"):
            return True
    return False


def _uses_local_directory(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr="MEDIA_ROOT") | ast.Name("MEDIA_ROOT", ast.Load()):
            return True
        case ast.Call(ast.Name("getattr"), [_, ast.Constant("MEDIA_ROOT"), *_]):
            return True
        case ast.Call(ast.Name("FileSystemStorage") | ast.Attribute(attr="FileSystemStorage")):
            return True
    return False


def _serves_media_root(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and any(
        _is_document_root(argument) and any(map(_uses_local_directory, ast.walk(argument)))
        for argument in ast.iter_child_nodes(node)
    )


def _is_document_root(node: ast.AST) -> bool:
    match node:
        case ast.keyword("document_root") | ast.Dict([ast.Constant("document_root"), *_]):
            return True
    return False


def _imports_redis(node: ast.AST) -> bool:
    match node:
        case ast.Import(names=aliases):
            return any(alias.name.partition(".")[0] in REDIS_CLIENTS for alias in aliases)
        case ast.ImportFrom(module=str(module), level=0):
            return module.partition(".")[0] in REDIS_CLIENTS
    return False


def _list_lines(
    survey: Survey, matches: Callable[[ast.AST], bool], skipped: Container[Path] = ()
) -> str:
    found = {
        (survey.project.relative(path), node.lineno)
        for path in application_files(survey.project.working_directory)
        if path.resolve() not in skipped
        for node in _walk(parse_file(path))
        if isinstance(node, ast.expr | ast.stmt) and matches(node)
    }
    listing = ", ".join(f"{name}:{line}" for name, line in sorted(found)[:MAX_LISTED])
    if len(found) > MAX_LISTED:
        listing += f" and {len(found) - MAX_LISTED} more"
    return listing


def _walk(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield all nodes, except for the argument that gives a URL pattern its directory."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if not _is_document_root(node):
            yield node
            pending += ast.iter_child_nodes(node)


def application_files(root: Path) -> list[Path]:
    """Return the project's modules, except for its tests and migrations."""
    return [path for path in python_files(root) if _is_application_code(path.relative_to(root))]


def _is_application_code(path: Path) -> bool:
    words = {*path.parent.parts, *path.stem.split("_")}
    return words.isdisjoint({"test", "tests", "conftest", "migrations"})
