"""In a container, `--yes` answers none of a restore's dangerous questions."""

import re
import shutil
import sqlite3
from contextlib import closing

import pytest
from django.core import signing

from raftdjango.hosting.over_ssh.import_files import SESSION_SALT
from tests.support.waiting import wait_until
from tests.system.container_repairs.site import Site

pytestmark = pytest.mark.cluster

MODELS = "from django.db import models\n\nclass Order(models.Model):\n    pass\n"
NOTE = "    note = models.TextField()\n"
ADVICE = "To drop it, start the container with this variable: RAFTDJANGO_ALLOW_DROP="


@pytest.fixture
def node(tmp_path):
    with closing(Site(tmp_path, 1, RAFTDJANGO_BACKUPS="none")) as site:
        (site.project / "shop/migrations").mkdir(parents=True)
        (site.project / "shop/migrations/__init__.py").touch()
        site.add_settings('INSTALLED_APPS += ["shop"]\n')
        yield site.nodes[0]


def change_models(node, text, name):
    (node.site.project / "shop/models.py").write_text(text)
    node.run(f"raftdjango manage --local makemigrations shop --name {name}")


def has_column(node):
    with closing(sqlite3.connect(f"file:{node.volume}/db.sqlite3?mode=ro", uri=True)) as database:
        return "note" in [row[1] for row in database.execute("PRAGMA table_info(shop_order)")]


@pytest.mark.parametrize("value", ["shop.0002_drop", pytest.param("all", marks=pytest.mark.slow)])
def test_restored_column_is_dropped_only_with_a_new_value(node, tmp_path, value):
    change_models(node, MODELS + NOTE, "create")
    node.site.start()
    node.run(f"raftdjango backup {tmp_path}/backup")
    node.close()
    change_models(node, MODELS, "drop")
    node.start(RAFTDJANGO_ALLOW_DROP=value)
    node.wait_until_healthy()
    assert not has_column(node)

    command = f"raftdjango import {tmp_path}/backup --replace --yes"
    assert "Omit it" in node.run(f"{command} --drop-data", status=2)
    assert ADVICE in node.run(command, status=1)
    assert has_column(node)

    # A platform restarts a container that does not serve, with the same variables.
    node.close()
    count = node.log.read_text().count(ADVICE)
    node.start(RAFTDJANGO_ALLOW_DROP=value)
    node.wait_for_log(ADVICE, count + 1)
    assert has_column(node)

    node.close()
    node.start(RAFTDJANGO_ALLOW_DROP=re.search(f"{ADVICE}(.*)", node.log.read_text())[1])
    node.wait_until_healthy()
    assert not has_column(node)


def test_a_restore_under_the_previous_image_revokes_the_drop_too(node, tmp_path):
    change_models(node, MODELS + NOTE, "create")
    node.site.start()
    node.run(f"raftdjango backup {tmp_path}/backup")
    node.run(f"raftdjango manage raftctl restore {tmp_path}/backup/default.sqlite3 --yes")
    node.close()
    change_models(node, MODELS, "drop")
    node.start(RAFTDJANGO_ALLOW_DROP="all")
    node.wait_for_log(ADVICE)
    assert has_column(node)


def test_a_script_needs_an_option_to_import_data_without_its_key(node, tmp_path):
    node.site.start()
    node.run(f"raftdjango backup {tmp_path}/backup")
    node.write("later")
    session = signing.dumps({}, key="another key", salt=SESSION_SALT)
    with closing(sqlite3.connect(tmp_path / "backup/default.sqlite3")) as database, database:
        database.execute("CREATE TABLE django_session (session_data PRIMARY KEY, expire_date)")
        database.execute("INSERT INTO django_session VALUES (?, '2030-01-01')", [session])

    error = node.run(f"raftdjango import {tmp_path}/backup --replace --yes", status=1)
    assert "copy the backup's .sqlite3 files to a new directory" in error
    shutil.copytree(
        tmp_path / "backup", tmp_path / "edited", ignore=shutil.ignore_patterns("manifest.json")
    )

    command = f"raftdjango import {tmp_path}/edited --replace --yes"
    assert "Pass --new-secret-key" in node.run(command, status=1)
    assert node.read() == ["later"]
    node.run(f"{command} --new-secret-key")
    assert node.read() == []


def test_a_script_needs_an_option_to_take_the_place_of_another_cluster(tmp_path):
    with closing(Site(tmp_path, 1)) as site:
        (node,) = site.nodes
        site.start()
        node.write("archived")
        wait_until(lambda: node.attempt("raftdjango restore now --dry-run")[0] == 0, "the archive")
        node.close()
        shutil.rmtree(node.volume)
        node.start()
        node.wait_for_log("raftdjango restore latest")

        assert "Pass --same-site" in node.run("raftdjango restore latest --yes", status=1)
        node.run("raftdjango restore latest --yes --same-site")
        node.wait_until_healthy()
        assert node.read() == ["archived"]
