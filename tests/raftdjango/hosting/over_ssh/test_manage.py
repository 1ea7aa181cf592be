import json
import os

import pytest

from tests.raftdjango.cli.script import raftdjango
from tests.raftdjango.hosting.over_ssh.machines import error_of, python_script, run

pytestmark = pytest.mark.needs("ssh")


def test_arguments_stay_text(hosts, capfd):
    hosts[0].on_manage(python_script("import json, sys; print(json.dumps(sys.argv[1:]))"))
    words = ["shell", "-c", "'$HOME' \"a b\"\\\né; *", "", "--help", "--s", "--node=x", "-v", "2"]
    run("manage", "--", *words, "--", "--settings=kept")
    assert json.loads(capfd.readouterr().out) == [*words, "--", "--settings=kept"]


def test_detached_command_logs_its_output_and_status(hosts):
    host = hosts[0]
    # This substitute runs the service in the foreground.
    service = 'exec sh -c \'exec "$@" >"$MACHINE/output"\' - "$@"'
    host.script("bin/systemd-run", f'while [ "${{1#--}}" != "$1" ]; do shift; done; {service}')
    host.on_manage('echo "$2"')

    advice = run("manage", "--detach", "backfill", "$HOME 'é'").stdout

    lines = (host.root / "output").read_text().splitlines()
    assert lines[1:] == ["$HOME 'é'", "The command backfill exited with status 0."]
    host.log(1, "manage", lines[-1])
    words = advice.partition("run: raftdjango ")[2].split()
    words.remove("--follow")
    assert lines[-1] in run(*words).stdout

    host.write("states/shop-manage.service", "active")
    assert "still running" in error_of("manage", "--detach", "backfill")


def test_binary_input_and_output_pass_unchanged(hosts, capfdbinary, tmp_path):
    data = b"\n~.\r\ntop-secret" + bytes(range(256))
    (tmp_path / "input").write_bytes(data)
    hosts[1].on_manage("cat")
    with os.fdopen(os.dup(0)) as original, (tmp_path / "input").open() as file:
        os.dup2(file.fileno(), 0)
        try:
            run("manage", "--node=n2", "loaddata", "-")
        finally:
            os.dup2(original.fileno(), 0)
    assert capfdbinary.readouterr().out == data


@pytest.mark.parametrize("status", [3, 255])
def test_a_failed_command_is_not_repeated(hosts, capfd, status):
    hosts[0].on_manage(f"echo ran; exit {status}")
    result = raftdjango("manage", "charge")
    assert (result.status, capfd.readouterr().out) == (status, "ran\n")
    assert ("may have run" in result.stderr) == (status == 255)
    assert not hosts[1].server.commands


@pytest.mark.parametrize("file", ["var/lib/shop.maintenance", "states/shop-raftnode.service"])
def test_a_machine_in_service_is_preferred(hosts, capfd, file):
    hosts[0].write(file, "failed")
    run("manage", "check")
    assert capfd.readouterr().out == "Healthy on n2\n"


def test_a_machine_that_is_down_is_avoided_unless_it_was_named(hosts, capfd):
    hosts[0].go_down()
    assert "No machine is available" in error_of("manage", "--node=n1", "check")
    run("manage", "check")
    assert capfd.readouterr().out == "Healthy on n2\n"
