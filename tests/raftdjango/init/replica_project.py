"""Adds a model and a primary/replica router to a `SmallProject`."""

MODELS = """\
from django.db import models

class Note(models.Model):
    id = models.AutoField(primary_key=True)
    text = models.TextField()

class Router:
    def db_for_read(self, model, **hints):
        return "replica"

    def db_for_write(self, model, **hints):
        return "default"
"""
URLS = """\
from django.http import HttpResponse
from django.urls import path
from mysite.models import Note

view = Note.objects.count
urlpatterns = [path("", lambda request: HttpResponse(str(view())))]
"""
CREATE_TABLES = """\
from django.core.management import call_command
call_command("migrate", run_syncdb=True, verbosity=0)
"""
ADD_NOTE = "Note.objects.create(); print(Note.objects.count())"


def add_router(site):
    site.append("mysite/models.py", MODELS)
    site.append("mysite/urls.py", URLS)
    site.add_settings(
        'INSTALLED_APPS = ["mysite"]',
        'DATABASE_ROUTERS = ["mysite.models.Router"]',
        'ROOT_URLCONF = "mysite.urls"',
        'ALLOWED_HOSTS = ["testserver"]',
    )
