"""The product creates, renames and deletes files only through `durable.py` and `unsynced.py`.

The check is syntactic. It cannot see what SQLite, a Django storage or a child process writes, and
it allows `TemporaryFile` and `TemporaryDirectory`, whose names already say that nothing is kept.
"""

import ast
import re

import pytest

from tests import ROOT

pytestmark = pytest.mark.extended

EXCEPTIONS = {
    "raftdjango/utils/files/durable.py": "Implements the helpers.",
    "raftdjango/utils/files/unsynced.py": "Implements the helpers.",
    "raftcore/storage/disk.py": "Implements the helpers for raftcore, a separate package.",
    "raftdjango/hosting/deploy/remote/durable.py": "Implements the helpers for the deploy.",
    "raftdjango/testing/creation.py": "Manages only test databases.",
    "raftdjango/testing/directories.py": "Manages only test databases.",
    "raftdjango/testing/scratch.py": "Manages only test databases.",
    "raftdjango/utils/files/modes.py:create_private": "SQLite syncs the directory at the first write.",
    "raftdjango/utils/files/socket_paths.py": "Creates a link in a temporary directory.",
    "raftdjango/node/database/integrity_check.py:lower_priority": "Writes to /proc.",
    "raftdjango/node/link/http/staff_logins.py:_run": "Writes to /proc.",
    "raftdjango/hosting/container/supervisor.py:__init__": "Writes to /proc.",
    "raftdjango/node/raft/watermarks.py:__init__": "Wraps a descriptor from `unsynced.py`.",
    "raftdjango/admin/site_backup.py": "Writes only to a temporary file.",
    "raftdjango/integration/patches/uploads.py": "Writes only to a temporary file.",
    "raftdjango/formats/archive/writing.py:write_base": "Wraps a temporary file.",
    "raftdjango/init/requirements/wheels.py:_pack": "Writes to memory.",
    "raftdjango/hosting/deploy/remote/bundle.py:pack": "Writes to memory.",
    "raftdjango/hosting/deploy/source.py:write_archive": "Writes to a temporary directory.",
    "raftdjango/hosting/deploy/machine_changes.py": "Writes to memory or a temporary directory.",
    "raftdjango/hosting/deploy/remote/building.py:unpack": "Syncs the directory afterward.",
    "raftdjango/hosting/deploy/remote/server.py": "Creates a lock file in /run.",
    "raftdjango/hosting/deploy/remote/building.py:upload": "Each build uploads the archive again.",
    "raftdjango/hosting/deploy/remote/releases.py:delete": "A release without a record is ignored.",
    "raftdjango/hosting/deploy/remote/bytecode.py": "A release is synced before it is recorded.",
    "raftdjango/hosting/deploy/remote/package_links.py": "A release is synced before it is recorded.",
    "raftdjango/hosting/deploy/remote/shared_packages.py": "Both directories are synced afterward.",
    "raftdjango/init/clone.py": "The simulated clone is in a temporary directory.",
    "raftdjango/hosting/deploy/remote/toolchain.py:_delete": "A tool without a record is ignored.",
    "raftdjango/hosting/deploy/remote/toolchain.py:_install_uv": "Writes only to a temporary file.",
    "raftdjango/hosting/deploy/remote/virtualenvs.py": "Writes only to temporary directories.",
    "raftdjango/hosting/deploy/remote/transfers.py:append": "Writes to a temporary directory.",
    "raftcore/storage/disk_snapshots.py:begin": "`Disk` syncs the file when it is committed.",
    "raftcore/storage/disk_snapshots.py:adopt": "`Disk` syncs the file when it is committed.",
    "raftcore/storage/segment_folder.py:take": "Creates a lock file.",
}
"""The modules and functions that may change files directly, and the reason for each."""

HELPER = re.compile(r"(durable|unsynced|(self\._)?disk)\.\w+")
FUNCTION = re.compile(
    r"os\.(link|symlink|remove|removedirs|renames?|replace|unlink|rmdir|mkdir|makedirs|mknod"
    r"|mkfifo|truncate)"
    r"|shutil\.(copy|copy2|copyfile|copytree|move|rmtree|make_archive|unpack_archive)"
    r"|tempfile\.(mkstemp|mkdtemp|NamedTemporaryFile)"
    r"|os\.(O_CREAT|O_TRUNC)"
)
METHOD = re.compile(
    r"mkdir|rmdir|unlink|rename|write_text|write_bytes|symlink_to|hardlink_to|extractall"
)
OPENER = re.compile(r"open|FileIO|GzipFile|BZ2File|LZMAFile|TarFile|ZipFile")
CLUE = re.compile(rf"\b(os|shutil|tempfile|replace|touch|{METHOD.pattern}|{OPENER.pattern})\b")
"""Every direct operation has one of these words, so the other modules need not be parsed."""
WRITING_MODE = re.compile(r"([wax][bt+]*|r[bt]?\+[bt]?)([:|]\w*)?")


def changes_files(node):
    match node:
        case ast.ImportFrom(module=module, names=names):
            return any(FUNCTION.fullmatch(f"{module}.{alias.name}") for alias in names)
        case ast.Attribute(value=ast.Name(module), attr=name) if FUNCTION.fullmatch(
            f"{module}.{name}"
        ):
            return True
        case ast.Attribute(attr=name) if METHOD.fullmatch(name):
            return not HELPER.fullmatch(ast.unparse(node))
        case ast.Call(func=ast.Attribute(attr=name) | ast.Name(name)):
            return call_changes_files(name, node) and not HELPER.fullmatch(ast.unparse(node.func))
    return False


def call_changes_files(name, call):
    """Recognize the calls whose names alone are ambiguous."""
    # `str.replace()` takes two arguments. For dataclasses and dates, `replace()` takes keywords.
    if name == "replace":
        return len(call.args) == 1 and not call.keywords
    if name == "touch":  # A cache's `touch()` takes a key and a timeout.
        return len(call.args) < 2
    return bool(OPENER.fullmatch(name)) and any(
        isinstance(node, ast.Constant) and WRITING_MODE.fullmatch(str(node.value))
        for node in ast.walk(call)
    )


def direct_operations(code):
    """Yield the enclosing function's name and the line number of each direct file operation."""
    pending = [(ast.parse(code), "")] if CLUE.search(code) else []
    for node, function in pending:
        kind = type(node)
        if kind in {ast.Attribute, ast.Call, ast.ImportFrom} and changes_files(node):
            yield function, node.lineno
        if kind in {ast.FunctionDef, ast.AsyncFunctionDef}:
            function = node.name
        if kind not in {ast.Name, ast.Constant}:  # Half of all nodes are such leaves.
            pending += [(child, function) for child in ast.iter_child_nodes(node)]


@pytest.mark.smoke
def test_files_are_changed_only_through_the_helpers():
    violations = []
    used_exceptions = set()
    for path in [*ROOT.glob("raftdjango/**/*.py"), *ROOT.glob("raftcore/**/*.py")]:
        module = path.relative_to(ROOT).as_posix()
        for function, line in direct_operations(path.read_text()):
            exceptions = EXCEPTIONS.keys() & {module, f"{module}:{function}"}
            used_exceptions |= exceptions
            if not exceptions:
                violations.append(f"{module}:{line} in {function}")
    advice = "Use utils/files/durable.py, or utils/files/unsynced.py if a power failure may undo the change:"
    assert not violations, "\n".join([advice, *violations])
    assert used_exceptions == set(EXCEPTIONS), "Remove the exceptions that are no longer needed."


@pytest.mark.parametrize(
    "code",
    [
        "(directory / name).write_text(text)",
        "stack.callback(path.unlink)",
        "path.replace(other)",
        "path.touch()",
        "os.replace(path, other)",
        "from shutil import rmtree as delete",
        "os.open(path, os.O_RDWR | os.O_CREAT)",
        "open(path, mode='w')",
        "path.open('r+b' if resume else 'rb')",
        "tarfile.open(path, 'w:gz')",
    ],
)
def test_direct_operation_is_found(code):
    assert list(direct_operations(code))
