"""`init` names the code that depends on local uploads or on Redis."""

import pytest

pytestmark = pytest.mark.cluster


def test_user_decides_about_code_that_uses_a_path(site):
    site.add_settings('INSTALLED_APPS = ["mysite"]')
    site.append(
        "mysite/models.py",
        "from django.db import models",
        "class Scan(models.Model): pdf = models.FileField()",
    )
    site.append("mysite/tests.py", "scan.pdf.path")
    site.append("mysite/views.py", "scan.pdf.path", "self.request.path", "default_storage.path(a)")
    listing = "cluster: mysite/views.py:1, mysite/views.py:3. "
    assert listing in site.rejection("--cache", "--dry-run")
    assert "uploads=True" not in site.plan("--no-uploads")
    output = site.plan()
    assert "uploads=True" in output
    assert listing in output

    (site.root / "mysite/views.py").write_text("scan.pdf.open()")
    assert "mysite/views.py" not in site.plan()


def test_code_that_still_needs_redis_is_named(site):
    site.append(
        "mysite/limits.py",
        "import os, redis.asyncio",
        "from .redis import pool",
        "from django_redis import get_redis_connection",
    )
    assert "Redis client: mysite/limits.py:1, mysite/limits.py:3. " in site.plan()


def test_code_that_bypasses_the_storage_is_named(site):
    site.add_settings('EXPORTS = MEDIA_ROOT / "exports"')
    site.append(
        "mysite/views.py",
        'open(os.path.join(settings.MEDIA_ROOT, "report.csv"), "w")',
        "FileSystemStorage().save(upload.name, upload)",
        'default_storage.save("report.csv", report)',
        'Path(getattr(settings, "MEDIA_ROOT"))',
        "static(settings.MEDIA_URL, document_root=settings.MEDIA_ROOT)",
        're_path("media/(?P<path>.*)", serve, {"document_root": settings.MEDIA_ROOT})',
        "static(settings.STATIC_URL, document_root=settings.STATIC_ROOT)",
    )
    site.append("deploy/litestream.yml", "dbs: [{path: $DATABASE}]")
    site.append("Procfile", "web: litefs mount")
    site.append("run.sh", "gunicorn mysite.wsgi")
    output = site.plan()
    assert "directly: mysite/views.py:1, mysite/views.py:2, mysite/views.py:4. " in output
    assert "serve MEDIA_ROOT: mysite/views.py:5, mysite/views.py:6. " in output
    assert "serve MEDIA_ROOT" not in site.plan("--no-uploads")
    assert "Litestream or LiteFS: Procfile, deploy/litestream.yml. " in output
