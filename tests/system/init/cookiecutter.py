"""A small project with the layout that cookiecutter-django generates.

It has a settings package, django-environ, allauth, WhiteNoise, Celery and `ATOMIC_REQUESTS`. It
expects PostgreSQL at `$DATABASE_URL`, and its production settings expect Redis.
"""

from importlib.metadata import version
from pathlib import Path
from textwrap import dedent

PACKAGES = ("django", "celery", "django-allauth", "django-celery-beat", "psycopg", "whitenoise")
FILES = {
    "manage.py": """
        import os
        import sys
        from pathlib import Path

        if __name__ == "__main__":
            os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings.local")
            from django.core.management import execute_from_command_line

            sys.path.append(str(Path(__file__).parent.resolve() / "shop"))
            execute_from_command_line(sys.argv)
    """,
    "config/__init__.py": """
        from .celery_app import app as celery_app
    """,
    "config/celery_app.py": """
        import os

        from celery import Celery

        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings.local")
        app = Celery("shop")
        app.config_from_object("django.conf:settings", namespace="CELERY")
        app.autodiscover_tasks()
    """,
    "config/wsgi.py": """
        import os

        from django.core.wsgi import get_wsgi_application

        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings.production")
        application = get_wsgi_application()
    """,
    "config/urls.py": """
        from django.conf import settings
        from django.contrib import admin
        from django.urls import include, path

        from shop.users.views import profile

        urlpatterns = [
            path(settings.ADMIN_URL, admin.site.urls),
            path("accounts/", include("allauth.urls")),
            path("profile/", profile),
        ]
    """,
    "config/settings/__init__.py": "",
    "config/settings/base.py": """
        from pathlib import Path

        import environ

        BASE_DIR = Path(__file__).resolve(strict=True).parent.parent.parent
        APPS_DIR = BASE_DIR / "shop"
        env = environ.Env()

        DEBUG = env.bool("DJANGO_DEBUG", False)
        DATABASES = {"default": env.db("DATABASE_URL")}
        DATABASES["default"]["ATOMIC_REQUESTS"] = True
        DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
        ROOT_URLCONF = "config.urls"
        WSGI_APPLICATION = "config.wsgi.application"
        ADMIN_URL = "admin/"

        DJANGO_APPS = [
            "django.contrib.auth",
            "django.contrib.contenttypes",
            "django.contrib.sessions",
            "django.contrib.messages",
            "django.contrib.staticfiles",
            "django.contrib.admin",
        ]
        THIRD_PARTY_APPS = ["allauth", "allauth.account", "django_celery_beat"]
        INSTALLED_APPS = DJANGO_APPS + THIRD_PARTY_APPS + ["shop.users"]
        AUTH_USER_MODEL = "users.User"
        AUTHENTICATION_BACKENDS = ["allauth.account.auth_backends.AuthenticationBackend"]
        ACCOUNT_EMAIL_VERIFICATION = "none"
        MIDDLEWARE = [
            "django.middleware.security.SecurityMiddleware",
            "whitenoise.middleware.WhiteNoiseMiddleware",
            "django.contrib.sessions.middleware.SessionMiddleware",
            "django.middleware.csrf.CsrfViewMiddleware",
            "django.contrib.auth.middleware.AuthenticationMiddleware",
            "django.contrib.messages.middleware.MessageMiddleware",
            "allauth.account.middleware.AccountMiddleware",
        ]
        TEMPLATES = [
            {
                "BACKEND": "django.template.backends.django.DjangoTemplates",
                "APP_DIRS": True,
                "OPTIONS": {
                    "context_processors": [
                        "django.template.context_processors.request",
                        "django.contrib.auth.context_processors.auth",
                        "django.contrib.messages.context_processors.messages",
                    ],
                },
            },
        ]
        STATIC_ROOT = str(BASE_DIR / "staticfiles")
        STATIC_URL = "/static/"
        MEDIA_ROOT = str(APPS_DIR / "media")
        MEDIA_URL = "/media/"
        EMAIL_BACKEND = "django.core.mail.backends.locmem.EmailBackend"

        REDIS_URL = env("REDIS_URL", default="redis://redis.invalid:6379/0")
        CELERY_BROKER_URL = REDIS_URL
        CELERY_RESULT_BACKEND = REDIS_URL
        CELERY_RESULT_EXTENDED = True
        CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
        CELERY_WORKER_SEND_TASK_EVENTS = True
        CELERY_TASK_SEND_SENT_EVENT = True
    """,
    "config/settings/local.py": """
        from .base import *
        from .base import INSTALLED_APPS, env

        DEBUG = True
        SECRET_KEY = env("DJANGO_SECRET_KEY", default="for development")
        CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
        INSTALLED_APPS = ["whitenoise.runserver_nostatic", *INSTALLED_APPS]
    """,
    "config/settings/test.py": """
        from .base import *

        SECRET_KEY = "for tests"
        PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
        MEDIA_URL = "http://media.testserver/"
    """,
    "config/settings/production.py": """
        from .base import *
        from .base import DATABASES, REDIS_URL, env

        SECRET_KEY = env("DJANGO_SECRET_KEY")
        ADMIN_URL = env("DJANGO_ADMIN_URL")
        ALLOWED_HOSTS = env.list("DJANGO_ALLOWED_HOSTS", default=["example.com"])
        DATABASES["default"]["CONN_MAX_AGE"] = env.int("CONN_MAX_AGE", default=60)
        CACHES = {
            "default": {
                "BACKEND": "django_redis.cache.RedisCache",
                "LOCATION": REDIS_URL,
                "OPTIONS": {"IGNORE_EXCEPTIONS": True},
            },
        }
        STORAGES = {
            "default": {"BACKEND": "django.core.files.storage.FileSystemStorage"},
            "staticfiles": {"BACKEND": "whitenoise.storage.CompressedManifestStaticFilesStorage"},
        }
        SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
        SECURE_SSL_REDIRECT = True
    """,
    "shop/__init__.py": "",
    "shop/users/__init__.py": "",
    "shop/users/migrations/__init__.py": "",
    "shop/users/models.py": """
        from django.contrib.auth.models import AbstractUser
        from django.db import models


        class User(AbstractUser):
            name = models.CharField(max_length=255, blank=True)
            avatar = models.FileField(upload_to="avatars", blank=True)
    """,
    "shop/users/tasks.py": """
        from celery import shared_task

        from .models import User


        @shared_task
        def rename(pk, name):
            User.objects.filter(pk=pk).update(name=name)
    """,
    "shop/users/views.py": """
        from django.contrib.auth.decorators import login_required
        from django.http import HttpResponse

        from .tasks import rename


        @login_required
        def profile(request):
            if request.method == "POST":
                rename.delay(request.user.pk, request.POST["name"])
            return HttpResponse(request.user.name, content_type="text/plain")
    """,
    "shop/users/tests.py": """
        from django.core.files.base import ContentFile
        from django.test import TestCase

        from .models import User


        class UserTests(TestCase):
            def setUp(self):
                self.user = User.objects.create_user("grace", password="secret", name="Grace")

            def test_login(self):
                self.client.post("/accounts/login/", {"login": "grace", "password": "secret"})
                self.assertContains(self.client.get("/profile/"), "Grace")

            def test_avatar(self):
                self.user.avatar.save("grace.txt", ContentFile(b"picture"))
                self.assertEqual(User.objects.get().avatar.read(), b"picture")
    """,
}


def write_project(root: Path, packages: list[str] | None = None, python: str = ">=3.11") -> None:
    """Write the project's files. Afterward, run `uv lock` and `manage.py makemigrations users`.

    By default, the project requires the versions of the packages that the tests run with.
    """
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(dedent(text).lstrip())
    packages = packages or [f"{name}=={version(name)}" for name in PACKAGES]
    dependencies = ["django-environ", *packages]
    (root / "pyproject.toml").write_text(
        f'[project]\nname = "shop"\nversion = "0.1.0"\nrequires-python = "{python}"\n'
        f"dependencies = {dependencies}\n"
    )
