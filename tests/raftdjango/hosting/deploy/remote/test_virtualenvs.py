"""Tests that build releases with the real uv, as an unprivileged user."""

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.hosting.deploy import dependencies, source
from raftdjango.hosting.deploy.remote import building, durable, pip_settings, releases, virtualenvs
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.packages.uv_projects import find_uv
from tests.raftdjango.hosting.deploy.remote.builder import (
    Builder,
    run_as_site,
    value_of,
    write_index,
    write_wheel,
)
from tests.support import python_mirror

pytestmark = [
    pytest.mark.needs("git", "apt-get"),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user"),
]
PYPROJECT = """\
[project]
name = "shop"
version = "1"
requires-python = ">=3.11"
dependencies = ["raftdjango", "tool"]
[build-system]
requires = ["uv_build"]
build-backend = "uv_build"
[dependency-groups]
dev = ["left"]
production = ["lib==1"]
"""


@pytest.fixture(scope="module")
def root():
    """A directory that every user can access. The tests share its installation of uv."""
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        root.chmod(0o755)
        index = root / "index"
        write_index(index)
        for version in "123":
            write_wheel(index, "lib", version)
        for name in ("left", "right"):
            write_wheel(index, name, "1", {"common.py": f"VALUE = {name!r}"})
        files = {
            "tool.py": "import sys\ndef main(): print(sys.prefix)",
            "tool-1.dist-info/entry_points.txt": "[console_scripts]\ntool = tool:main\n",
        }
        write_wheel(index, "tool", "1", files)
        yield root


@pytest.fixture(scope="module", autouse=True)
def cached_pip_settings():
    """Ask pip for its settings only once per environment, because pip is slow to start."""
    read = pip_settings.read
    results = {}

    def read_once(site, python, environment):
        key = frozenset(environment.items())
        if key not in results:
            results[key] = read(site, python, environment)
        return dict(results[key])

    with mock.patch.object(pip_settings, "read", read_once):
        yield


@pytest.fixture
def builder(root, tmp_path, monkeypatch):
    monkeypatch.setattr(building, "load_layout", lambda *args, **options: {})
    monkeypatch.setattr(durable, "sync_file_systems", lambda *paths: None)
    monkeypatch.setattr(virtualenvs, "SYSTEM_WHEELS", tmp_path)
    builder = Builder(tmp_path / "project", root, root / "index")
    config = tmp_path / "uv.toml"
    config.write_text(f'offline = true\nno-index = true\nfind-links = ["{builder.index}"]')
    monkeypatch.setenv("UV_CONFIG_FILE", str(config))
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("UV_PYTHON", sys.executable)
    yield builder
    for directory in (builder.site.releases, builder.site.records):
        shutil.rmtree(directory, ignore_errors=True)


def installed(release, pattern):
    return next(release.glob(f".venv/lib/*/site-packages/{pattern}"), None)


def assert_is_read_only(directory):
    assert not run_as_site("find", directory, "-writable", "-o", "!", "-user", "root")


def test_only_changed_packages_are_installed(builder):
    builder.require("tool", "lib==1")
    first = builder.build()
    builder.require("tool", "lib==2")
    second = builder.build()
    for name in ("tool.py", "__pycache__/tool.*.pyc"):
        assert installed(first, name).samefile(installed(second, name))
    assert (value_of(first, "lib"), value_of(second, "lib")) == ("1", "2")
    assert installed(second, "__pycache__/lib.*.pyc")
    builder.require("tool")
    assert not installed(builder.build(), "lib.py")
    assert_is_read_only(builder.site.releases.parent)
    shutil.rmtree(first)
    assert run_as_site(second / ".venv/bin/tool") == str(environment_of(second))


def environment_of(release):
    return (release / ".venv").resolve()


def test_unchanged_requirements_need_no_installer(builder, monkeypatch):
    write_wheel(builder.project / "vendor", "direct", "1", {"direct.css": ""})
    builder.require("tool", "./vendor/direct-1-py3-none-any.whl")
    first = builder.build()
    shared = environment_of(first)
    os.utime(installed(first, "direct.css"), (1000, 1000))
    with monkeypatch.context() as patch:
        patch.setattr(building, "_start_virtualenv", None)
        for _ in range(releases.RELEASES_KEPT):
            release = builder.build()
    assert not first.exists()
    assert environment_of(release) == shared
    assert value_of(release, "sys", "prefix") == str(release / ".venv")
    assert run_as_site(release / ".venv/bin/tool")
    # Otherwise, `collectstatic` could keep a copy from a project that overrode the file.
    assert installed(release, "direct.css").stat().st_mtime > 1000
    assert_is_read_only(builder.site.releases.parent)

    builder.require("tool")
    for _ in range(releases.RELEASES_KEPT):
        assert shared.exists()
        release = builder.build()
    assert not shared.exists()
    assert not installed(release, "direct.py")


@pytest.mark.parametrize("option", ["-r", "-c"])
def test_change_in_an_included_file_is_installed(builder, option):
    builder.require("lib", f"{option} more.txt")
    for version in "12":
        builder.write("more.txt", f"lib=={version}")
        assert value_of(builder.build(), "lib") == version


def test_machine_installs_the_versions_that_another_machine_has_chosen(builder, monkeypatch):
    builder.require("lib")
    assert value_of(builder.build(), "lib") == "3"
    monkeypatch.setattr(building, "resolve", lambda *args: "lib==2\nraftdjango==1\n")
    assert value_of(builder.build(), "lib") == "2"


def test_developer_with_an_older_package_shares_the_environment(builder, tmp_path, monkeypatch):
    builder.require("lib")
    builder.build()
    shutil.unpack_archive(builder.index / "lib-2-py3-none-any.whl", tmp_path / "laptop", "zip")
    monkeypatch.syspath_prepend(tmp_path / "laptop")
    first, second = builder.build(), builder.build()
    assert environment_of(first) == environment_of(second)
    assert value_of(second, "lib") == "3"


def test_wheel_outside_the_repository_is_always_installed(builder):
    directory = builder.index.with_name("outside")
    builder.require(str(directory / "outside-1-py3-none-any.whl"))
    for value in "12":
        write_wheel(directory, "outside", "1", {"outside.py": f"VALUE = {value}"})
        assert value_of(builder.build(), "outside") == value


def test_build_command_can_keep_writing_to_the_environment(builder):
    builder.require()
    builder.write("build.sh", "")
    builder.commands = ["sh build.sh"]
    builder.build()
    builder.write("build.sh", "pwd > .venv/built")
    with pytest.raises(StepFailed, match="make any change to DEPLOY"):
        builder.build()
    builder.commands = ["sh ./build.sh"]
    for _ in range(2):
        release = builder.build()
        assert (release / ".venv/built").read_text().strip() == str(release)


def test_fingerprint_is_read_again_only_if_it_could_differ(builder):
    builder.require()
    builder.commands = ["sh -c 'mkdir static; touch static/site.css'"]
    builder.build()
    assert builder.record["fingerprint"] == "described"
    builder.write("apps.py", "import sys; is_node = 'raftnode' in sys.argv")
    builder.build()
    assert builder.record["fingerprint"] == "read again"
    builder.write("apps.py", "")
    builder.commands = ["cp -p apps.py generated.py"]
    builder.build()
    assert builder.record["fingerprint"] == "read again"


def test_replaced_module_with_the_same_size_and_time_gets_new_bytecode(builder, monkeypatch):
    install = virtualenvs.Virtualenv.install

    def install_at_a_fixed_time(virtualenv, constraints):
        versions = install(virtualenv, constraints)
        os.utime(installed(virtualenv.directory.parent, "lib.py"), (1000, 1000))
        return versions

    monkeypatch.setattr(virtualenvs.Virtualenv, "install", install_at_a_fixed_time)
    builder.require("lib==1")
    first = builder.build()
    builder.require("lib==2")
    assert (value_of(builder.build(), "lib"), value_of(first, "lib")) == ("2", "1")


def test_new_part_of_a_namespace_package_is_compiled(builder):
    for name in ("north", "south"):
        write_wheel(builder.index, name, "1", {f"compass/{name}.py": ""})
    builder.require("north")
    builder.build()
    builder.require("north", "south")
    assert installed(builder.build(), "compass/__pycache__/south.*.pyc")


def test_packages_that_have_a_file_in_common(builder):
    builder.require("left")
    first = builder.build()
    builder.require("left", "right")
    builder.build()
    builder.require("left")
    assert value_of(builder.build(), "common") == value_of(first, "common") == "left"


@pytest.mark.slow
def test_unpinned_package_follows_the_developer_and_then_the_previous_release(
    builder, tmp_path, monkeypatch
):
    laptop = tmp_path / "laptop"
    shutil.unpack_archive(builder.index / "lib-2-py3-none-any.whl", laptop, "zip")
    monkeypatch.syspath_prepend(laptop)
    builder.require("lib<2")
    assert value_of(builder.build(), "lib") == "1"
    builder.require("lib")
    assert value_of(builder.build(), "lib") == "2"
    shutil.rmtree(laptop)
    assert value_of(builder.build(), "lib") == "2"


def test_vendored_wheels_change_without_a_new_version(builder):
    builder.require("./vendor/direct-1-py3-none-any.whl", "--find-links vendor", "found")
    for value in "12":
        for name in ("direct", "found"):
            write_wheel(builder.project / "vendor", name, "1", {f"{name}.py": f"VALUE = {value}"})
        release = builder.build()
        assert value_of(release, "direct") == value_of(release, "found") == value


def test_editable_requirement_points_at_its_own_release(builder):
    builder.write("pyproject.toml", PYPROJECT + '[tool.uv]\nrequired-version = "==0.1"')
    builder.write("src/shop/__init__.py", "def f(): pass")
    builder.require("-e .")
    first = builder.build()
    second = builder.build()
    path = "src/shop/__init__.py"
    assert value_of(second, "shop", "f.__code__.co_filename") == str(second / path)
    # The bytecode still names the release in which it was compiled.
    assert bytes(first / path) in next(second.glob("src/shop/__pycache__/*")).read_bytes()


def test_hashes_are_verified(builder):
    builder.write("requirements.txt", f"raftdjango==1 --hash=sha256:{'0' * 64}")
    with pytest.raises(StepFailed, match="Hash mismatch"):
        builder.build()
    digest = hashlib.sha256((builder.index / "raftdjango-1-py3-none-any.whl").read_bytes())
    text = f"--require-hashes\nraftdjango==1 \\\n --hash=sha256:{digest.hexdigest()}"
    (builder.project / "requirements.txt").write_text(text, "utf-16")
    builder.build()


@pytest.mark.slow
def test_pips_indexes_are_used(builder, root):
    for index, version in (("main", "8"), ("extra", "7"), ("own", "6")):
        wheel = write_wheel(root / index / "private", "private", version)
        wheel.with_name("index.html").write_text(f'<a href="{wheel.name}">wheel</a>')
    (root / "pip.conf").write_text(
        f"[global]\nquiet = 1\nindex-url = file://{root}/main\n"
        f"[install]\nextra-index-url =\n  file://{root}/extra\n"
    )
    builder.environment |= {"PIP_CONFIG_FILE": str(root / "pip.conf"), "PIP_NO_INDEX": "0"}
    builder.require("private")
    assert value_of(builder.build(), "private") == "8"
    builder.require(f"--extra-index-url file://{root}/own", "private==7")
    assert value_of(builder.build(), "private") == "7"
    builder.require(f"--index-url file://{root}/own", "private")
    assert value_of(builder.build(), "private") == "6"


@pytest.mark.slow
def test_pip_installs_what_uv_does_not_support(builder):
    builder.require("lib==2 --prefer-binary")
    assert value_of(builder.build(), "lib") == "2"


def test_setuptools_is_present_as_in_pythons_own_environments(builder, root, monkeypatch):
    write_wheel(root / "system", "setuptools", "66")
    monkeypatch.setattr(virtualenvs, "SYSTEM_WHEELS", root / "system")
    builder.require()
    release = builder.build()
    assert bool(installed(release, "setuptools.py")) == (release / ".venv/lib/python3.11").exists()


def test_lock_file(builder):
    builder.write("pyproject.toml", PYPROJECT)
    builder.write("src/shop/__init__.py", "")
    builder.checkout = source.Checkout(builder.project, builder.project / "src")
    subprocess.run([find_uv(), "lock"], cwd=builder.project, check=True)
    first = builder.build()
    assert value_of(first, "lib") == "1"
    assert not installed(first, "left.py")

    builder.write("pyproject.toml", PYPROJECT.replace("lib==1", "lib==2"))
    with pytest.raises(OperationAborted, match="Run 'uv sync'"):
        builder.build()
    subprocess.run([find_uv(), "sync"], cwd=builder.project, check=True)
    second = builder.build()
    assert value_of(second, "lib") == "2"
    assert value_of(second, "shop", "__file__").startswith(str(second))
    assert installed(first, "tool.py").samefile(installed(second, "tool.py"))
    assert run_as_site(second / ".venv/bin/tool") == str(environment_of(second))


@pytest.mark.slow
@pytest.mark.needs("python3.15")
def test_python_is_downloaded_and_pruned(builder, root, monkeypatch):
    python_mirror.create(root, root.as_uri())
    builder.require()
    builder.write(".python-version", python_mirror.VERSION)
    builder.environment["UV_PYTHON_INSTALL_MIRROR"] = (root / "missing").as_uri()
    with pytest.raises(StepFailed, match="which uv must download") as failure:
        builder.build()
    del builder.environment["UV_PYTHON_INSTALL_MIRROR"]
    builder.environment["UV_PYTHON_DOWNLOADS_JSON_URL"] = str(root / "python.json")
    release = builder.build()
    assert_is_read_only(builder.site.toolchain)

    builder.write(".python-version", str(failure.value).split()[-3])
    assert value_of(builder.build(), "sys", "base_prefix") == "/usr"
    assert value_of(release, "sys", "version").startswith(python_mirror.VERSION)
    monkeypatch.setattr(releases, "RELEASES_KEPT", 1)
    builder.prune()
    assert not list(builder.site.toolchain.glob("python-*"))


def poetry_entry(wheel, group):
    name, version, *_ = wheel.name.split("-")
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    return (
        f'[[package]]\nname = "{name}"\nversion = "{version}"\ngroups = ["{group}"]\n'
        f'files = [{{hash = "sha256:{digest}"}}]\n'
    )


def test_poetry_lock_is_installed_and_its_hashes_are_verified(builder, monkeypatch):
    monkeypatch.setattr(dependencies, "_check_poetry_lock_is_current", lambda lock: None)
    wheel = write_wheel(builder.project / "vendor", "raftdjango", "1")
    lock = poetry_entry(wheel, "main")
    lock += f'source = {{type = "file", url = "vendor/{wheel.name}"}}\n'
    lock += poetry_entry(builder.index / "left-1-py3-none-any.whl", "dev")
    lock += poetry_entry(builder.index / "lib-2-py3-none-any.whl", "production")
    builder.write("pyproject.toml", "")
    builder.write("poetry.lock", lock)
    release = builder.build()
    assert value_of(release, "lib") == "2"
    assert not installed(release, "left.py")

    builder.write("poetry.lock", lock.replace('version = "2"', 'version = "3"'))
    with pytest.raises(StepFailed, match="Hash mismatch"):
        builder.build()
