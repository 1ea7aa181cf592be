import socket

from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.forms.models import model_to_dict
from django.http import HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404
from django.templatetags.static import static
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from . import tasks
from .models import Note, Tick

VERSION = 1


def home(request):
    return HttpResponse(f'<link rel="stylesheet" href="{static("notes/site.css")}"><h1>Notes</h1>')


def visitor(request):
    return JsonResponse(
        {
            "address": request.META["REMOTE_ADDR"],
            "forwarded_for": request.headers.get("X-Forwarded-For"),
            "machine": socket.gethostname(),
            "scheme": request.scheme,
        }
    )


def about(request):
    return JsonResponse({"version": VERSION, "ticks": Tick.objects.count()})


def error(request):
    raise RuntimeError("This view always fails.")


def upload_list(request):
    return JsonResponse({"names": default_storage.listdir("")[1]})


@csrf_exempt
def upload_detail(request, name):
    if request.method == "POST":
        default_storage.save(name, request.FILES["file"])
        return HttpResponse(status=201)
    with default_storage.open(name) as file:
        return HttpResponse(file.read())


@csrf_exempt
def note_list(request):
    if request.method == "POST":
        key = request.POST["key"]
        Note.objects.create(key=key)
        # Unlike set(), add() raises an error if the cache's database is unavailable.
        cache.add(key, 1)
        if key.startswith("0"):  # Keep the number of files to import small.
            default_storage.save(key, ContentFile(key.encode()))
        return HttpResponse(status=201)
    return JsonResponse({"keys": list(Note.objects.values_list("key", flat=True))})


def note_detail(request, key):
    note = model_to_dict(get_object_or_404(Note, key=key))
    return JsonResponse(note | {"stylesheet": static("notes/site.css")})


@csrf_exempt
@require_POST
def publish_note(request, key):
    tasks.publish.delay(key)
    return HttpResponse(status=202)
