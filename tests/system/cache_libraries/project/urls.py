"""A page for each library. The pages show the values that `scripts.publish()` has written."""

import secrets
from contextlib import nullcontext

import waffle
from constance import config
from django.contrib.auth import alogin
from django.contrib.auth.models import User
from django.http import HttpResponse
from django.template import Context, Template
from django.urls import include, path
from django.views.decorators.cache import cache_page
from rest_framework.throttling import AnonRateThrottle
from rest_framework.views import APIView
from sorl.thumbnail import default, get_thumbnail
from sorl.thumbnail.images import ImageFile

from raftdjango.consistency import local


def read_locally_on_request(get_response):
    def middleware(request):
        with local() if "local" in request.GET else nullcontext():
            return get_response(request)

    return middleware


def read_switch_before_posts(get_response):
    """Read the cache before the rate limiter does, so that a slow node detects its lag."""

    def middleware(request):
        if request.method == "POST":
            waffle.switch_is_active("sale")
        return get_response(request)

    return middleware


def cachalot_page(request):
    return HttpResponse(User.objects.get(username="ann").first_name)


def waffle_page(request):
    return HttpResponse(waffle.get_waffle_switch_model().get("sale").note)


def constance_page(request):
    return HttpResponse(str(config.PRICE))


def sorl_page(request):
    """Show the image's width from the library's store, without opening the image."""
    image = default.kvstore.get(ImageFile("photo.png", default.storage))
    return HttpResponse(str(image.width))


def thumbnail(request):
    return HttpResponse(str(get_thumbnail("photo.png", "8").width))


@cache_page(3600)
async def async_page(request):
    template = Template("{% load cache %}{% cache 3600 part query %}{{ text }}{% endcache %}")
    context = Context({"text": secrets.token_hex(), "query": request.GET.urlencode()})
    return HttpResponse(template.render(context) + secrets.token_hex())


async def async_login(request):
    await alogin(request, await User.objects.aget(username="ann"))
    return HttpResponse()


class Throttle(AnonRateThrottle):
    rate = "20/hour"


class Throttled(APIView):
    throttle_classes = [Throttle]

    def get(self, request):
        return HttpResponse()


urlpatterns = [
    path("cachalot", cachalot_page),
    path("waffle", waffle_page),
    path("constance", constance_page),
    path("sorl", sorl_page),
    path("thumbnail", thumbnail),
    path("async-page", async_page),
    path("async-login", async_login),
    path("throttled", Throttled.as_view()),
    path("accounts/", include("allauth.account.urls")),
]
