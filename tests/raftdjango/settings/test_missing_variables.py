import re
import subprocess
import sys

import pytest

from raftdjango.hosting.deploy.remote.system import quote_output
from raftdjango.settings.missing_variables import find_variable
from tests.raftdjango.init.small_project import MANAGE_PY

pytestmark = pytest.mark.extended

PLAIN = "import os; os.environ['SHOP_TOKEN']"
DJANGO_ENVIRON = "import environ; environ.Env()('SHOP_TOKEN')"
DECOUPLE = """
class UndefinedValueError(Exception): pass
raise UndefinedValueError("SHOP_TOKEN not found. Declare it as envvar or define a default value.")
"""
HANDLED = f"try: {PLAIN}\nexcept KeyError: "


@pytest.fixture
def run(tmp_path):
    def run(settings, command="releases --site live", preparation=":"):
        (tmp_path / "manage.py").write_text(MANAGE_PY)
        (tmp_path / "live.py").write_text(f"{settings}\nINSTALLED_APPS = []\n")
        script = f'{preparation}; "$0" -m raftdjango {command}'
        arguments = ["sh", "-c", script, sys.executable]
        return subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize("settings", [PLAIN, DJANGO_ENVIRON, DECOUPLE])
def test_the_error_names_the_variable(run, settings):
    result = run(settings)
    assert result.returncode == 1
    assert result.stderr.startswith("The settings require the environment variable SHOP_TOKEN,")


def test_the_advice_works(run, tmp_path):
    (tmp_path / "saved").write_text('SHOP_TOKEN="a b"\n')
    export, load = re.findall(r"^    (.+)", run(PLAIN).stderr, re.MULTILINE)
    for preparation in (export, load.replace("/path/to/FILE", "./saved")):
        # The command reports this only after it has loaded the settings.
        assert "live do not use raftdjango" in run(PLAIN, preparation=preparation).stderr


def test_the_traceback_is_shown_on_request(run):
    assert run(PLAIN, "releases --site live --traceback").stderr.startswith("Traceback")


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
