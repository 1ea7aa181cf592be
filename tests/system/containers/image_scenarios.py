"""What an image contains, what an update would delete, and what a container says about it."""

import random
import re
import shlex
import tarfile

import pytest

from raftdjango.init.dockerignore import BEGIN, GitBlock, Needs
from raftdjango.init.repository import Repository
from raftdjango.init.text import Edit
from tests.raftdjango.init.ignore_cases import create_random_project, git, kept_by_git, write
from tests.system.containers import engine
from tests.system.containers.engine import cli
from tests.system.init.checkout import Checkout

SECRETS = [".env.local", ".envs/live/django", "deploy.pem", "dump.sql", "notes/local_settings.py"]
RULES = "\n.env*\n*.pem\n/dump.sql\nlocal_settings.py\ndist/\n"
MAIL_SETTINGS = """
from mysite.production import *
ADMINS = [("Operator", "operator@mysite.test")]
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
SILENCED_SYSTEM_CHECKS = ["raftdjango.W049"]
"""
FALSE_ALARMS = (
    r"Subject: .*|No raftnode is listening.*|This \w+ has no data.*|raftdjango: Warning.*"
)
pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow"),  # botocore
]


def test_a_build_copies_the_files_that_git_keeps(scratch, tmp_path):
    dockerfile = tmp_path / "Dockerfile"
    dockerfile.write_text("FROM scratch\nCOPY . /\n")
    for seed in range(60):
        root = tmp_path / str(seed)
        context = create_random_project(root, random.Random(seed))
        write(context, ".dockerignore", text=".git\n")
        block = GitBlock(Repository(root, exists=True), context, {})
        edit = block.apply(Edit.of(context / ".dockerignore"), Needs())
        edit.path.write_bytes(edit.new)
        archive = tmp_path / f"{seed}.tar"
        cli("build", f"--file={dockerfile}", f"--output=type=tar,dest={archive}", context)
        with tarfile.open(archive) as tar:
            copied = {member.name for member in tar if member.isfile()}
        kept = kept_by_git(context)
        # In Docker 20.10 and podman 4.3, no exception reaches into an excluded directory whose
        # name needs escapes.
        copied |= {name for name in kept if "c++" in name}
        assert copied - {".dockerignore"} == kept - {".dockerignore"}, seed


def test_ignored_and_unsaved_files(site, images, tmp_path):
    # The project is as release 0.8 has left it.
    context = images.copy_project("leaky")
    ignore_file = context / ".dockerignore"
    ignore_file.write_text(ignore_file.read_text().partition(BEGIN)[0])
    git(context, "init")
    with (context / ".gitignore").open("a") as file:
        file.write(RULES)
    write(context, *SECRETS, "notes/static/dist/app.js", text="KEY = 1")
    engine.build(context, "leaky")
    old = site.start("leaky").wait()
    names = "/app/.env.local, /app/.envs, /app/deploy.pem, /app/dump.sql, /app/notes/local_settings"
    assert f"settings: {names}.py. Run 'raftdjango init'" in old.log()
    assert names in old.run("raftdjango status")

    old.shell("import os; os.makedirs('notes/files/1'); open('notes/files/1/a', 'w').write('a')")
    old.wait_for_log("The next update will delete")
    cli("restart", "--time=120", old.name)
    output = " ".join(old.wait().run("raftdjango status", status=1).split())
    assert "outside its volume: /app/notes/files." in output
    old.run(re.search(r"cp -R .*? /data", output)[0])
    old.stop()

    checkout = Checkout(tmp_path)
    checkout.root = context
    checkout.init()
    checkout.close()
    write(context, "notes/later.pem")
    engine.build(context, "leaky")
    new = site.start("leaky").wait()
    for name in [*SECRETS, "notes/later.pem"]:
        new.run(f"test ! -e {shlex.quote(name)}")
    assert new.get("static/dist/app.js").text == "KEY = 1"
    assert new.shell("print(open('/data/app/notes/files/1/a', 'r+').read())").strip() == "a"
    assert "Git ignores" not in new.run("raftdjango status")


def test_blank_variable(site):
    refused = site.start("first", RAFTDJANGO_PEERS="")
    assert cli("wait", refused.name) != "0"
    assert "RAFTDJANGO_PEERS is set but blank" in refused.log()
    site.start("first").wait().stop()
    existing = site.start("first", RAFTDJANGO_DOMAIN="")
    assert cli("wait", existing.name) != "0"
    assert "RAFTDJANGO_DOMAIN is set but blank" in existing.log()


def test_routine_events_raise_no_alarm(site, images, tmp_path):
    images.get("renamed")
    (tmp_path / "mailing.py").write_text(MAIL_SETTINGS)
    mount = f"--volume={tmp_path}/mailing.py:/app/mysite/mailing.py:ro"

    def start(variant, node, **variables):
        variables |= {"DJANGO_SETTINGS_MODULE": "mysite.mailing", "RAFTDJANGO_PEERS": site.peers}
        return site.start(variant, mount, node=node, RAFTDJANGO_LINGER_S="90", **variables)

    first = site.start("first", mount, DJANGO_SETTINGS_MODULE="mysite.mailing").wait()
    site.write_to(first)
    site.stop_writing()
    first.stop()
    nodes = {node: start("first", node) for node in ("n1", "n2", "n3")}
    for container in nodes.values():
        assert "has no data" not in container.wait().run("sh -c 'raftdjango status; true'")

    site.write_to(nodes["n1"], nodes["n2"])
    for node in ("n3", "n2", "n1"):
        nodes[node].stop()
        nodes[node] = start("renamed", node, RAFTDJANGO_ALLOW_DOWNTIME="all").wait()
        site.write_to(nodes[node])
    site.verify(nodes["n1"], "renamed")
    assert "Subject: " in nodes["n1"].run("sh -c 'raftdjango alerts --test; true'")
    alarms = {item.name: re.findall(FALSE_ALARMS, item.log()) for item in site.containers}
    assert not any(alarms.values()), alarms
