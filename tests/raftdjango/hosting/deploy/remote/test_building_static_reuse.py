import itertools
import subprocess
from types import SimpleNamespace

import pytest
from django.contrib.staticfiles import finders

from raftdjango.hosting.deploy.remote import building
from raftdjango.hosting.systemd import static_inputs


@pytest.fixture
def is_reused(tmp_path, settings, monkeypatch):
    """Return a function that builds a release, and tells whether it got the previous files."""
    site = SimpleNamespace(name="shop", releases=tmp_path)
    numbers = itertools.count()
    builds = [None]

    def is_reused(name="site.css", text="red", packages="", commands=(), output="collected"):
        root = tmp_path / str(next(numbers))
        for directory in ("static", output):
            (root / directory).mkdir(parents=True, exist_ok=True)
        (root / "static" / name).write_text(text)
        settings.STATICFILES_DIRS = [root / "static"]
        finders.get_finder.cache_clear()
        release = {"id": root.name, "has_static_files": True, "build": commands}
        paths = {"static_root": str(root / output)}
        report = {"paths": paths, "static_digest": static_inputs.compute_digest()}
        installation = {"packages": packages, "reuse_key": ""}
        key = building.compute_static_key(site, release, installation, report)
        builds.append({"paths": paths, "static_key": key})
        was_copied = building.copy_static_if_unchanged(site, builds[-1], builds[-2])
        if not was_copied:
            (root / output / name).write_text(text)
        assert (root / output / name).read_text() == text
        return was_copied

    settings.INSTALLED_APPS = ["django.contrib.staticfiles"]
    monkeypatch.setattr(building, "run", lambda command, user: subprocess.check_call(command))
    assert not is_reused()
    return is_reused


@pytest.mark.parametrize("change", [{"text": "tan"}, {"name": "a.css"}, {"packages": "django==9"}])
def test_files_are_collected_once_after_a_change(is_reused, change):
    assert [is_reused(), is_reused(**change), is_reused(**change)] == [True, False, True]


def test_settings_count_as_a_change(is_reused, settings):
    settings.WHITENOISE_KEEP_ONLY_HASHED_FILES = True
    assert not is_reused()


@pytest.mark.parametrize(
    "options", [{"commands": ["make"]}, {"output": "../shared"}, {"output": "static"}]
)
def test_directory_with_other_writers_is_never_reused(is_reused, options):
    assert [is_reused(**options), is_reused(**options), is_reused()] == [False, False, False]


def test_files_of_another_storage_are_never_reused(is_reused, settings):
    settings.STORAGES = {"staticfiles": {"BACKEND": "django.core.files.storage.InMemoryStorage"}}
    assert [is_reused(), is_reused()] == [False, False]
