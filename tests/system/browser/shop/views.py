"""Views as a project would write them for a single database server."""

from django.contrib import auth
from django.contrib.auth.models import User
from django.http import HttpResponse, HttpResponseRedirect, StreamingHttpResponse
from django.urls import path
from django.utils import timezone
from django.views.decorators.cache import never_cache

from tests.system.browser.shop.models import Item, Order, Shipment


def record_activity(get_response):
    def middleware(request):
        if request.user.is_authenticated:
            request.user.last_login = timezone.now()
            request.user.save()
        return get_response(request)

    return middleware


@never_cache
def home(request):
    return HttpResponse("home")


def redirect(request):
    return HttpResponseRedirect(request.GET["to"])


@never_cache
def item(request, name):
    if request.method == "POST":
        Item.objects.create(name=name)
    elif request.method == "DELETE":
        Item.objects.filter(name=name).delete()
    return HttpResponse("found" if Item.objects.filter(name=name).exists() else "missing")


def export(request, name):
    """Stream a response that saves a row at its end, when it is too late to set a cookie."""

    async def chunks():
        yield "working\n"
        await Item.objects.acreate(name=name)
        yield "done"

    return StreamingHttpResponse(chunks())


def checkout(request, name):
    Order.objects.create(name=name)
    return HttpResponse("ordered")


@never_cache
def fulfil(request, name):
    """Ship an order. As payment providers advise, both the webhook and the return page do this."""
    order = Order.objects.get(name=name)
    if not order.is_paid:
        order.is_paid = True
        order.save()
        Shipment.objects.create(order=order)
    return HttpResponse("thanks")


@never_cache
def shipments(request, name):
    return HttpResponse(str(Shipment.objects.filter(order=name).count()))


def log_in(request, name):
    auth.login(request, User.objects.create(username=name))
    return HttpResponse("logged in")


@never_cache
def account(request, name):
    """Return whether a user is active. A POST request bans the user."""
    if request.method == "POST":
        User.objects.filter(username=name).update(is_active=False)
    return HttpResponse("active" if User.objects.get(username=name).is_active else "banned")


@never_cache
def login_link(request, name):
    link = Item.objects.filter(name=name).first()
    if link is None:
        return HttpResponse("expired")
    link.delete()
    request.session["user"] = name
    return HttpResponse("logged in")


def api(request):
    is_valid = Item.objects.filter(name=request.headers["X-Api-Key"]).exists()
    return HttpResponse("accepted" if is_valid else "denied")


urlpatterns = [
    path("", home),
    path("redirect", redirect),
    path("api", api),
    *(
        path(f"{view.__name__}/<name>", view)
        for view in (item, export, checkout, fulfil, shipments, log_in, account, login_link)
    ),
]
