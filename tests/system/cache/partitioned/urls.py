"""The site's views, and the functions that the test runs in its application processes."""

from contextlib import nullcontext

from django.core.cache import cache, caches
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import call_command
from django.http import HttpResponse
from django.template import Context, Template
from django.urls import path
from django.views.decorators.cache import cache_page
from rest_framework import throttling as stock
from rest_framework.views import APIView

from raftdjango.cache import throttling as exact
from raftdjango.consistency import local
from tests.support.project.models import Account
from tests.system.cache_libraries.servers import serve

__all__ = ["serve"]

FRAGMENTS = Template(
    "{% load cache %}{% for n in numbers %}"
    "{% cache 3600 part n query using=alias %}.{% endcache %}"
    "{% endfor %}"
)


def prepare():
    call_command("createcachetable")
    cache.set("banner", "sale")
    default_storage.save("public/logo.txt", ContentFile(b"logo"))


def stored_codes(alias, keys):
    return list(caches[alias].get_many(keys))


def read_locally_on_request(get_response):
    def middleware(request):
        with local() if "local" in request.GET else nullcontext():
            return get_response(request)

    return middleware


def store_code(request, alias, key):
    caches[alias].set(key, 1234, 3600)
    return HttpResponse()


async def store_code_on_the_loop(request, key):
    cache.set(key, 1234, 3600)
    return HttpResponse()


def render_fragments(request, alias):
    context = {"numbers": range(12), "query": request.GET.urlencode(), "alias": alias}
    return cache.get("banner") + FRAGMENTS.render(Context(context))


@cache_page(3600)
def page(request, alias):
    return HttpResponse(f"{render_fragments(request, alias)}{Account.objects.count()}")


@cache_page(3600)
async def page_on_the_loop(request):
    return HttpResponse(f"{render_fragments(request, 'default')}{await Account.objects.acount()}")


def throttled(module):
    class Throttle(module.AnonRateThrottle):
        rate = "20/hour"

    class View(APIView):
        authentication_classes = []
        throttle_classes = [Throttle]

        def get(self, request):
            return HttpResponse()

    return View.as_view()


urlpatterns = [
    path("code/loop/<key>", store_code_on_the_loop),
    path("code/<alias>/<key>", store_code),
    path("page/loop", page_on_the_loop),
    path("page/<alias>", page),
    path("throttled/stock", throttled(stock)),
    path("throttled/exact", throttled(exact)),
]
