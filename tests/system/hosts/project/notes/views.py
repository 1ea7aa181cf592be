from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.forms.models import model_to_dict
from django.http import HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from . import tasks
from .models import Note, Tick

VERSION = 1


def about(request):
    return JsonResponse({"version": VERSION, "ticks": Tick.objects.count()})


def error(request):
    raise RuntimeError("This view always fails.")


def upload_list(request):
    return JsonResponse({"names": default_storage.listdir("")[1]})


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
    return JsonResponse(model_to_dict(get_object_or_404(Note, key=key)))


@csrf_exempt
@require_POST
def publish_note(request, key):
    tasks.publish.delay(key)
    return HttpResponse(status=202)
