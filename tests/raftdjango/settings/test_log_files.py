"""Production settings load on a computer that does not have the directories of their log files."""

import os
import subprocess
import sys

from tests import ROOT

SETTINGS = """
from raftdjango.settings.production import log_errors

log_errors(globals())
LOGGING["handlers"] |= {
    "missing": {"class": "logging.handlers.RotatingFileHandler", "filename": "data/log"},
    "present": {"class": "logging.FileHandler", "filename": "log"},
}
LOGGING["root"] = {"handlers": ["missing", "present"]}
"""


def test_warnings_are_printed_if_their_file_cannot_be_written(tmp_path):
    (tmp_path / "production.py").write_text(SETTINGS)
    result = subprocess.run(
        [sys.executable, "-c", "import django, logging; django.setup(); logging.warning('Hello')"],
        cwd=tmp_path,
        env=os.environ | {"DJANGO_SETTINGS_MODULE": "production", "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    assert result.stderr == "Hello\n"
    assert (tmp_path / "log").read_text() == "Hello\n"
