import re
import subprocess
import sys

import pytest

from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.settings.missing_variables import find_variable

pytestmark = pytest.mark.extended

IMPORT = "import raftdjango.settings\n"
PLAIN = "import os; os.environ['SHOP_TOKEN']"
DJANGO_ENVIRON = "import environ; environ.Env()('SHOP_TOKEN')"
DECOUPLE = """
class UndefinedValueError(Exception): pass
raise UndefinedValueError("SHOP_TOKEN not found. Declare it as envvar or define a default value.")
"""
HANDLED = f"try: {PLAIN}\nexcept KeyError: "


@pytest.fixture
def run(tmp_path):
    def run(settings, command, preparation=":"):
        (tmp_path / "live.py").write_text(f"{settings}\nINSTALLED_APPS = ['raftdjango']\n")
        script = f'{preparation}; "$0" -m {command} --settings live'
        arguments = ["sh", "-c", script, sys.executable]
        return subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize(
    ("settings", "command"),
    [
        (IMPORT + DJANGO_ENVIRON, "django raftctl deploy"),
        (IMPORT + DECOUPLE, "django raftsite status"),
        (DJANGO_ENVIRON, "raftdjango raftsite status"),
        (PLAIN, "raftdjango raftctl deploy"),
    ],
)
def test_the_error_names_the_variable(run, settings, command):
    result = run(settings, command)
    assert result.returncode == 1
    assert result.stderr.startswith("The settings require the environment variable SHOP_TOKEN,")


def test_the_advice_works(run, tmp_path):
    (tmp_path / "saved").write_text('SHOP_TOKEN="a b"\n')
    arguments = (IMPORT + PLAIN, "django raftsite --help")
    export, load = re.findall(r"^    (.+)", run(*arguments).stderr, re.MULTILINE)
    for preparation in (export, load.replace("/path/to/FILE", "./saved")):
        assert run(*arguments, preparation).returncode == 0


@pytest.mark.parametrize("command", ["check", "raftsite status --traceback"])
def test_other_commands_keep_the_traceback(run, command):
    assert run(IMPORT + PLAIN, f"django {command}").stderr.startswith("Traceback")


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (PLAIN, "SHOP_TOKEN"),
        (HANDLED + "raise RuntimeError('Set SHOP_TOKEN.')", "SHOP_TOKEN"),
        (HANDLED + "1 / 0", None),
        ("{}['SHOP_TOKEN']", None),
    ],
)
@pytest.mark.parametrize("frozen", ["on", "off"])
def test_the_variable_is_found_in_a_machines_output(code, expected, frozen):
    command = [sys.executable, "-S", f"-Xfrozen_modules={frozen}", "-c", code]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert find_variable(quote_output(output)) == expected
