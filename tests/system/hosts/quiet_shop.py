"""The shop without background traffic, so that a restore discards only what a step expects."""

from __future__ import annotations

import shlex
import signal

import requests

from tests.system.hosts import faults
from tests.system.hosts.clients import Clients
from tests.system.hosts.host import NAS
from tests.system.hosts.lab import Lab
from tests.system.hosts.procedures import query
from tests.system.hosts.shop import ShopSite
from tests.system.hosts.waiting import wait_until

MODELS = """

class Invoice(models.Model):
    document = models.FileField()
"""
RESTORE_HOOKS = """

import atexit, pathlib, sys, time

if any(word.startswith("--request=") for word in sys.argv):
    from raftdjango.ops.restore.pending import OperationAborted, PendingRestore

    def reach(step):
        gate = pathlib.Path(f"/mnt/nas/hooks/{step}.pause")
        if gate.exists():
            reached = gate.with_suffix(".reached")
            reached.touch()
            atexit.register(reached.unlink)
            while gate.exists():
                time.sleep(0.1)

    def add_hooks(name):
        def method(self, *arguments, original=getattr(PendingRestore, name)):
            reach(f"before-{name}-{self._alias}")
            if (name, self._alias) == ("commit", "default"):
                if pathlib.Path("/mnt/nas/restore.fail").exists():
                    raise OperationAborted("No leader.")
            result = original(self, *arguments)
            reach(f"after-{name}-{self._alias}")
            return result

        setattr(PendingRestore, name, method)

    for name in ("prepare", "send", "commit"):
        add_hooks(name)
"""
FAILING_JOB_HOOK = "report"
JOB = f"""
RAFTDJANGO["DEPLOY"].setdefault("JOBS", {{}})["report"] = {{
    "schedule": "*/2 * * * *",
    "command": "/usr/bin/test ! -e /mnt/nas/hooks/{FAILING_JOB_HOOK}.fail",
}}
"""
IMPORTS = """
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from shop.orders import tasks
"""
SECRETS_FILE = ".local/share/raftdjango/mysite-mysite.test/secrets.env"
"""Where the first deploy saves the secrets, relative to the laptop's home directory."""


class Readers(Clients):
    def _run_round(self, session: requests.Session) -> None:
        self._request(session, "GET", "/uploads/", 200)


class QuietShop(ShopSite):
    """The first deploy runs in a terminal, and each of its questions is answered with "yes"."""

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        self.first_deploy_output = ""
        self.invoices: set[str] = set()
        """The file names of the invoices that the site must have."""
        checkout = self.checkout
        checkout.append("shop/orders/models.py", MODELS + RESTORE_HOOKS)
        checkout.append(checkout.settings_file, JOB)
        checkout.run("python manage.py makemigrations orders")
        checkout.commit("Add invoices and a job")

    def install(self) -> None:
        if not self.first_deploy_output:
            options = " ".join(f"--env {name}" for name in [*self.variables, "PAYMENT_KEY"])
            script = f"PAYMENT_KEY=the-first-key raftdjango deploy {options}"
            self.first_deploy_output = self.type(None, script)
            self.wait_until_healthy()
            self.add_invoice("first.pdf")
            self.wait_until_archived()  # No earlier point can be restored.

    def python(self, code: str) -> str:
        return self.hosts[0].run(f"mysite-manage shell -v 0 -c {shlex.quote(IMPORTS + code)}")

    def add_invoice(self, name: str) -> None:
        self.python(f"Invoice.objects.create(document=ContentFile(b'invoice', {name!r}))")
        self.invoices.add(name)

    def restore_only_the_uploads(self, point: str) -> str:
        """Run a restore that fails at the main database, and return its output."""
        marker = NAS / "restore.fail"
        marker.touch()
        output = self.type(None, f"raftdjango restore {point} --run-tasks", status=1)
        marker.unlink()
        return output

    def lose_the_laptop_during_a_restore(self, point: str, step: str) -> None:
        """Kill the command at a step of `RESTORE_HOOKS`, and wait until the site has recovered."""
        script = f"exec raftdjango restore {point} --yes --run-tasks"
        with faults.Pause(step) as pause, self.checkout.start(script, "restore") as run:
            pause.wait_until_reached()
            run.send_signal(signal.SIGKILL)
        reached = faults.DIRECTORY / f"{step}.reached"
        wait_until(lambda: not reached.exists(), "the end of the restore")
        self.wait_until_healthy()

    def assert_has_invoices(self, names: set[str]) -> None:
        """Check that every machine has exactly these invoices and their files."""
        for host in self.hosts:

            def has_invoices(host=host) -> bool:
                rows = query(host, "SELECT document FROM orders_invoice")
                return set(rows) == set(self.get(host, "/uploads/")["names"]) == names

            wait_until(has_invoices, f"the invoices {names} on {host}")

    def assert_no_write_is_lost(self) -> None:
        self.assert_has_invoices(self.invoices)
