"""The applications and gunicorn, which pip installs into a cache outside the repository."""

from __future__ import annotations

import hashlib
import sys
import tempfile
from pathlib import Path

from tests.support.sources import CACHE, _pip, _publish

# This omits packages that the tests already have, such as Django, or that the sites never import.
PACKAGES = """
    gunicorn==27.0.1

    wagtail==7.1.3 anyascii==0.3.3 beautifulsoup4==4.15.0 defusedxml==0.7.1 django-filter==26.2
    django-modelcluster==6.5.1 django-permissionedforms==0.1 django-taggit==6.1.0 django-tasks==0.8.1
    django-treebeard==4.8.0 draftjs_exporter==5.2.0 et_xmlfile==2.0.0 filetype==1.2.0 laces==0.1.2
    openpyxl==3.1.5 pillow==11.3.0 soupsieve==2.10 telepath==0.3.1 Willow==1.12.0

    django-mptt==0.25.0 django-js-asset==5.0.0

    django-oscar==4.2.1 babel==2.19.0 django-extra-views==0.16.0 django-haystack==3.4.0
    django-phonenumber-field==8.5.0 django-tables2==2.7.0 django-widget-tweaks==1.6.0
    phonenumberslite==9.0.45 purl==1.6
"""


def installed() -> Path:
    """Install the packages if they are missing, and return their directory."""
    digest = hashlib.sha256(PACKAGES.encode()).hexdigest()[:8]
    target = CACHE / "installed" / f"sites-{sys.implementation.cache_tag}-{digest}"
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        # The directory is moved into place when complete, so an interrupted run leaves nothing.
        with tempfile.TemporaryDirectory(dir=target.parent) as temporary:
            directory = Path(temporary) / "packages"
            _pip("install", "--no-deps", "--no-compile", f"--target={directory}", *PACKAGES.split())
            _publish(directory, target)
    return target
