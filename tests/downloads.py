"""Fetch the other projects that `make test` runs, so that its later stages need not wait for them.

`python -m tests.downloads django` fetches only the sources of the installed Django.
"""

from __future__ import annotations

import sys

from tests.django_suite.__main__ import fetch
from tests.sites import packages
from tests.sources import installed, sources
from tests.third_party.applications import APPLICATIONS

if __name__ == "__main__":
    fetch()
    if sys.argv[1:] != ["django"]:
        packages.installed()
        for application in APPLICATIONS.values():
            if application.brief:
                installed(sources(application.name, application.versions), application.needs)
