import hashlib
import json
import re

import pytest

from raftdjango.cli import context
from raftdjango.formats.wire.relay import MESSAGE_PREFIX
from raftdjango.hosting.deploy import environment
from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.over_ssh import saved_secrets
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import OLD, error_of, run
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("ssh")

BACKUP = f"""
printf data > "$4/default.sqlite3"
file='"file": "default.sqlite3", "index": 7, "replaced": false'
echo '{MESSAGE_PREFIX}["report", {{"default": {{'"$file"', "bytes": %d}}}}]'
echo The latest writes may be missing. >&2
"""
"""What a machine with release 0.9 does. It writes no manifest."""
MANIFEST = json.dumps(
    {
        "format": 1,
        "name": "20270101T000000000000-manual-00000000",
        "databases": ["default"],
        "files": {"default": {"time_ms": 1, "sha256": "%s", "migrations": []}},
    }
)
WITH_MANIFEST = BACKUP % 4 + f"echo '{MANIFEST}' > $4/manifest.json"


def test_the_manifest_is_downloaded_too(hosts, tmp_path):
    hosts[0].on_manage(WITH_MANIFEST % hashlib.sha256(b"data").hexdigest())
    result = json.loads(run("backup", tmp_path / "saved", "--json").stdout)
    assert result["default"]["file"] == str(tmp_path / "saved/default.sqlite3")
    assert (tmp_path / "saved/manifest.json").exists()


def test_the_previous_release_gets_only_options_that_it_has(hosts, tmp_path):
    hosts[0].install(OLD, version="0.9.0")
    hosts[0].on_manage(BACKUP % 4 + 'shift 4; echo "$@" >&2')
    result = run("backup", "--as-of", "2", "hours", "ago", tmp_path / "saved")
    assert "--all --as-of 2 hours ago --json --timeout=30" in result.stderr
    assert (tmp_path / "saved/default.sqlite3").exists()


def test_a_backup_is_private_and_shows_warnings(hosts, tmp_path):
    hosts[0].go_down()
    hosts[1].on_manage(BACKUP % 4)
    hosts[1].write("var/lib/shop.transfers/earlier-boot/default.sqlite3", "data")
    result = run("backup", tmp_path / "saved")
    assert (tmp_path / "saved/default.sqlite3").read_text() == "data"
    assert (tmp_path / "saved").stat().st_mode & 0o777 == 0o700
    assert "may be missing" in result.stderr
    assert not hosts[1].transfers()


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (BACKUP % 5, "4 bytes instead of 5"),
        (BACKUP % 4 + "exit 1", "The backup failed"),
        (WITH_MANIFEST % "wrong", "does not match its checksum"),
    ],
    ids=["truncated", "failed", "corrupt"],
)
def test_a_failed_backup_leaves_nothing(hosts, tmp_path, script, error):
    hosts[0].on_manage(script)
    assert error in error_of("backup", tmp_path / "saved")
    assert not list(tmp_path.glob("*saved*"))
    wait_until(lambda: not hosts[0].transfers(), "the deletion of the machine's copy")


@pytest.mark.parametrize("subcommand", ["backup", "secrets"])
def test_nothing_is_overwritten(hosts, tmp_path, subcommand):
    assert "already exists" in error_of(subcommand, tmp_path)


def test_the_secrets_of_another_site_are_not_replaced(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    file = tmp_path / "shop.env"
    assert f"restore latest --env-file {file}" in raftdjango("secrets", file, "--node=n1").stdout
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.staging")
    assert "already exists" in raftdjango("secrets", file, "--node=n1").stderr


def test_saved_secrets_are_given_to_new_machines(hosts, tmp_path):
    secrets = {"SECRET_KEY": "a $b `c` \"d\" 'e'\\\nf", "PASSWORD": ""}
    text = environment.format_env_file({**secrets, "RAFTDJANGO_SERVICE": "shop-raftnode"})
    hosts[1].write("etc/shop.env", text)
    file = tmp_path / "shop.env"
    assert re.search(r"different values on n1 and n2.*add --node", error_of("secrets", file))
    run("secrets", file, "--node=n2")
    assert file.stat().st_mode & 0o777 == 0o600
    assert environment.read_saved(str(file), ()) == secrets


def test_default_locations_are_private_and_keep_earlier_secrets(hosts, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    hosts[0].on_manage(BACKUP % 4)
    assert "raftdjango import " in raftdjango("backup").stdout
    assert raftdjango("secrets", "--node=n1").status == 0
    config = context.read_config()
    for key in ("second", "second", "third"):
        saved_secrets.save_secrets(config, Console(Dialog()), {"n1": {"SECRET_KEY": key}})

    current = saved_secrets.default_secrets_path(config)
    directory = current.parent
    keys = [environment.read_saved(str(path), ()) for path in directory.glob("*.env")]
    assert sorted(item["SECRET_KEY"] for item in keys) == ["second", "third", "top-secret"]
    assert "third" in current.read_text()
    assert list(directory.glob("backup-*/default.sqlite3"))
    assert (directory / ".gitignore").read_text() == "*\n"
    assert not any(path.stat().st_mode & 0o077 for path in [directory, *directory.rglob("*")])
    with pytest.raises(OperationAborted, match="already exists"):
        saved_secrets.save_secrets(config, Console(Dialog()), {}, directory / ".gitignore")
