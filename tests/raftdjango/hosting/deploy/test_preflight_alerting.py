"""A deploy warns if no alert would arrive, and keeps library updates from interrupting jobs."""

import re
import socket

import pytest

from raftdjango.hosting.deploy.console import Console
from raftdjango.hosting.deploy.remote import mail_server, needrestart
from tests.raftdjango.hosting.deploy import fleet as fleet_module

pytestmark = pytest.mark.extended


@pytest.fixture
def output(monkeypatch):
    lines = []
    for method in ("say", "warn"):
        monkeypatch.setattr(Console, method, lambda self, text: lines.append(text))
    return lines


@pytest.mark.parametrize("dry_run", [False, True])
def test_unreachable_mail_server_causes_a_warning(fleet, settings, output, dry_run):
    fleet.probe_calls |= {mail_server.start_mail_probe, mail_server.finish_mail_probe}
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        settings.ADMINS = ["ops@shop.test"]
        settings.EMAIL_BACKEND = "django.core.mail.backends.smtp.EmailBackend"
        settings.EMAIL_HOST, settings.EMAIL_PORT = server.getsockname()
        fleet.deploy(2, dry_run=dry_run)
        (warning,) = [line for line in output if "mail server" in line]
        assert "manage raftctl" not in warning
        assert warning.startswith("n1, n2, n3: No alerts can be sent")
        assert f"port {settings.EMAIL_PORT} (Connection refused)" in warning
        output.clear()
        server.listen()
        fleet.deploy(2, dry_run=dry_run)
    assert not [line for line in output if "mail server" in line]


def test_heartbeat_is_recommended_for_one_machine(new_fleet, output, monkeypatch):
    fleet = new_fleet(1)
    fleet.deploy(1)
    assert " --env RAFTDJANGO_HEARTBEAT_URL" in output[-2]
    assert output[-1].startswith("The deploy took ")
    monkeypatch.setenv("RAFTDJANGO_HEARTBEAT_URL", "https://heartbeat.test/secret")
    output.clear()
    fleet.deploy(1, copied_variables=["RAFTDJANGO_HEARTBEAT_URL"])
    fleet.deploy(2)
    assert "heartbeat" not in " ".join(output)


def test_needrestart_skips_only_background_work(fleet, monkeypatch, tmp_path):
    monkeypatch.setattr(needrestart, "CONFIG_DIRECTORY", tmp_path / "conf.d")
    monkeypatch.setattr(
        fleet_module, "IGNORED_CALLS", fleet_module.IGNORED_CALLS - {"exempt_background_work"}
    )
    fleet.probe_calls.add(needrestart.exempt_background_work)
    fleet.deploy(2)
    text = (tmp_path / "conf.d/raftdjango-shop.conf").read_text()
    pattern = re.search(r"^\$nrconf\{override_rc\}\{qr\((.*)\\z\)\} = 0;$", text, re.MULTILINE)[1]
    exempt = ["job-bill", "backup", "backup-retry", "cutover", "celery", "process-mail"]
    services = [*exempt, "web", "raftnode", "proxy", "alerts", "beat", "staging-celery"]
    assert [name for name in services if re.fullmatch(pattern, f"shop-{name}.service")] == exempt
