"""Machines that `raftdjango` reaches with the real `ssh`. Each is a directory, without systemd."""

import io
import json
import os
import py_compile
import re
import shlex
import sys
import zipfile
from contextlib import closing
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import paramiko

from raftdjango import __version__
from raftdjango.hosting.deploy import machine
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import bundle
from raftdjango.hosting.over_ssh import relay
from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.deploy.ssh_server import REMOTE_PYTHON, Server, configure_client

OLD = "a" * 12
NEW = "b" * 12
UNCHECKED = py_compile.PycInvalidationMode.UNCHECKED_HASH
CONFINE = """
import os, pathlib, pwd, shutil, subprocess
from remote import paths, site, system
root = pathlib.Path(os.environ["MACHINE"])
paths.Path = lambda first, *rest: pathlib.Path(root, first.lstrip("/"), *rest)
site.UNIT_DIRECTORY = root / "units"
system.PATH = os.environ["PATH"]
pwd.getpwnam = lambda name: pwd.getpwuid(os.getuid())
shutil.chown = os.fchown = lambda *args: None
real_run = subprocess.run
subprocess.run = lambda command, user, group, extra_groups, env, **rest: real_run(command, **rest)
from remote import commands, inspection, probes, survey
commands.process_options = lambda user, cwd, environment: {"env": os.environ | environment}
inspection.PAGE_SIZE = 2
probes.web_status = lambda site: "ok"
probes.is_serving = lambda site: True
def has_peer(site):
    with open(root / "peer-checks", "a") as file:
        file.write("check\\n")
    return (root / "has-peer").exists()
probes.has_peer = has_peer
probes.raftnode_problem = lambda site: system.read_text(root / "states/shop-raftnode.service")
survey.get_state = lambda site, packages: {"env_file": system.read_text(site.env_file)}
"""
SYSTEMCTL = """
case $1 in
disable) shift 2; for unit; do touch "$MACHINE/states/$unit.disabled"; done; exit;;
enable) for unit; do :; done; rm -f "$MACHINE/states/$unit.disabled"; set -- start "$unit";;
is-enabled) exec test ! -e "$MACHINE/states/$2.disabled";;
esac
[ "$1" = show ] || { echo "$@" >> "$MACHINE/systemctl"; exit; }
# This process id is above the limit of Linux, so the process appears to exit at once.
case $4 in MainPID) echo 99999999; exit;; *Monotonic) echo 0; exit; esac
cat "$MACHINE/states/$5" 2>/dev/null || echo active
"""
JOURNALCTL = """
import json, os, sys
options = dict(word.partition("=")[::2] for word in sys.argv[1:])
start = int(options.get("--after-cursor") or options.get("--since", "@0")[1:] + "000000")
entries = [json.loads(line) for line in open(os.environ["MACHINE"] + "/journal")]
entries = [item for item in entries if f"--unit={item['_SYSTEMD_UNIT']}" in sys.argv]
for entry in entries[-int(options.get("--lines", 0)):]:
    if int(entry["__CURSOR"]) > start:
        print(json.dumps(entry))
"""


def python_script(code):
    return f'exec {shlex.join([sys.executable, "-S", "-c", code])} "$@"'


class Host:
    def __init__(self, node, root, server):
        self.root = root
        self.server = server
        server.greeting = b""
        server.environment = os.environ | {
            "MACHINE": str(root),
            "PATH": f"{root}/bin:{os.environ['PATH']}",
        }
        self.script("bin/systemctl", SYSTEMCTL)
        self.script("bin/journalctl", python_script(JOURNALCTL))
        self.script("bin/sudo", 'shift; exec "$@"')
        self.on_manage(f"echo Healthy on {node}")
        self.write("etc/shop.env", f"RAFTDJANGO_NODE_ID={node}\nSECRET_KEY=top-secret\n")
        self.write("journal", "")
        self.write("run/shop.deploy.lock", "")
        for service in ("raftnode", "web", "celery", "staging-web"):
            self.write(f"units/shop-{service}.service", "\n[Install]")
        self.write("units/shop-backup.service", "[Service]")
        self.write("states/shop-backup.service", "inactive")
        self.write("states/shop-manage.service", "inactive")
        self.install(OLD)

    def write(self, name, text):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def script(self, name, text):
        self.write(name, f"#!/bin/sh\n{text}\n").chmod(0o755)

    def on_manage(self, text):
        self.script("usr/local/bin/shop-manage", text)

    def install(self, release, /, version=__version__, **record):
        record["packages"] = f"Django==5.2\nraftdjango=={version}\n"
        self.write(f"var/lib/raftdjango-deploy/shop/{release}.json", json.dumps(record))
        self.write("var/lib/raftdjango-deploy/shop/history", f"{release}\n{OLD}\npruned")
        directory = self.write(f"srv/shop/releases/{release}/manage.py", "").parent
        (self.root / "srv/shop/current").unlink(missing_ok=True)
        (self.root / "srv/shop/current").symlink_to(directory)

    def log(self, second, service, message):
        time_us = str((1_700_000_000 + second) * 10**6)
        entry = {"__CURSOR": time_us, "__REALTIME_TIMESTAMP": time_us, "MESSAGE": message}
        with (self.root / "journal").open("a") as file:
            file.write(json.dumps(entry | {"_SYSTEMD_UNIT": f"shop-{service}.service"}) + "\n")

    def go_down(self):
        self.server.user_key = None
        self.server.disconnect()

    def actions(self):
        path = self.root / "systemctl"
        text = path.read_text() if path.exists() else ""
        matches = re.findall(
            r"^(?:try-)?(kill|stop|start|restart) .*shop-(\w+)", text, re.MULTILINE
        )
        return [" ".join(match) for match in matches if match[1] != "cutover"]

    def markers(self):
        """Return the kinds of the files that keep visitors away."""
        names = ("run/shop.holding", "run/shop-web/deploy", "var/lib/shop.maintenance")
        return {re.split(r"\W", name)[-1] for name in names if (self.root / name).exists()}

    def transfers(self):
        return list(self.root.glob("var/lib/shop.transfers/*"))


@cache
def compiled_bundle(pack=bundle.pack):
    """Return the `remote` package with bytecode, because compiling it is most of a login's cost."""
    buffer = io.BytesIO(pack())
    with zipfile.ZipFile(buffer, "a") as archive, TemporaryDirectory() as directory:
        for source in Path(bundle.__file__).parent.glob("*.py"):
            bytecode = py_compile.compile(source, f"{directory}/pyc", invalidation_mode=UNCHECKED)
            archive.write(bytecode, f"remote/{source.name}c")
    return buffer.getvalue()


def start_hosts(directory, monkeypatch, cleanup, count=2):
    monkeypatch.setenv("XDG_DATA_HOME", str(directory / "data"))
    client = configure_client(directory, monkeypatch)
    (client / "trust.conf").write_text("StrictHostKeyChecking accept-new\n")
    key = paramiko.ECDSAKey.generate()
    key.write_private_key_file(str(client / "key"))
    hosts = {
        node: Host(node, directory / node, cleanup.enter_context(closing(Server(key))))
        for node in ("n1", "n2")[:count]
    }
    addresses = {node: f"127.0.0.1:{host.server.port}" for node, host in hosts.items()}
    nodes = {node: f"http://{address}" for node, address in addresses.items()}
    config = Config(name="shop", nodes=nodes, ssh=addresses, ssh_user="admin")
    monkeypatch.setattr("raftdjango.cli.context.read_config", lambda: config)
    monkeypatch.setattr(machine.Machine, "check_system", lambda self: True)
    # The interpreter starts faster outside the virtual environment.
    for module in (machine, relay):
        monkeypatch.setattr(module, "PYTHON", os.path.realpath(REMOTE_PYTHON))
    monkeypatch.setattr(bundle, "pack", compiled_bundle)
    bootstrap = machine.BOOTSTRAP.replace("from remote", f"exec({CONFINE!r}); from remote")
    monkeypatch.setattr(machine, "BOOTSTRAP", bootstrap)
    relocate = '[1])); command[0] = os.environ["MACHINE"] + command[0];'
    monkeypatch.setattr(relay, "LAUNCHER", relay.LAUNCHER.replace("[1]));", relocate))
    return list(hosts.values())


def run(*words):
    """Run a command that must succeed, and return its result."""
    result = raftdjango(*words)
    assert result.status == 0, result.stderr
    return result


def error_of(*words):
    """Run a command that must fail, and return its standard error."""
    result = raftdjango(*words)
    assert result.status != 0, result.stdout
    return result.stderr
