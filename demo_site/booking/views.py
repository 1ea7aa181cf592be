"""Views for the booking site.

Reads are served from this node's local database. Writes are replicated through the Raft log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING
from uuid import uuid4

from django.contrib import messages
from django.contrib.auth import authenticate, login
from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView, redirect_to_login
from django.core.paginator import Paginator
from django.db.models import Q
from django.http import Http404, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.utils import timezone
from django.views import csrf
from django.views.decorators.cache import never_cache
from django.views.decorators.http import require_GET, require_http_methods, require_POST

from demo_site.booking.forms import PairForm, SeatsForm, SignUpForm
from demo_site.booking.live import seating_context
from demo_site.booking.models import Booking, City, Event, Pair, normalize_for_search
from demo_site.booking.seats import (
    PAYMENT_TIMEOUT,
    SeatsUnavailable,
    book_any_seats,
    book_seats,
    cancel,
    pay,
)

if TYPE_CHECKING:
    from django.db.models import QuerySet
    from django.http import HttpRequest

PAIRS_MAX = 100
EVENTS_PER_PAGE = 24
CITIES_PER_PAGE = 30


def _upcoming_events() -> QuerySet[Event]:
    return Event.objects.filter(starts_at__gte=timezone.now()).select_related("city__country")


@require_GET
def event_list(request: HttpRequest) -> HttpResponse:
    """Show the home page, a list of upcoming events that visitors can search and filter."""
    query = request.GET.get("q", "").strip()
    kind = request.GET.get("kind", "")
    matches = _upcoming_events()
    if query:
        matching_cities = City.objects.filter(folded_name__contains=normalize_for_search(query))
        matches = matches.filter(title__icontains=query) | matches.filter(city__in=matching_cities)
    if kind in Event.Kind:
        matches = matches.filter(kind=kind)
    page = Paginator(matches, EVENTS_PER_PAGE).get_page(request.GET.get("page"))
    context = {"page": page, "query": query, "kind": kind, "kinds": Event.Kind.choices}
    return render(request, "booking/events.html", context)


@require_GET
def city_list(request: HttpRequest) -> HttpResponse:
    """List the cities that match a search, largest first."""
    query = request.GET.get("q", "").strip()
    matches = City.objects.select_related("country")
    if query:
        by_name = matches.filter(folded_name__contains=normalize_for_search(query))
        by_country = matches.filter(country__name__icontains=query)
        matches = by_name | by_country
    page = Paginator(matches, CITIES_PER_PAGE).get_page(request.GET.get("page"))
    return render(request, "booking/cities.html", {"page": page, "query": query})


@require_GET
def city_detail(request: HttpRequest, geoname_id: int) -> HttpResponse:
    """Show a city and its upcoming events."""
    city = get_object_or_404(City.objects.select_related("country"), pk=geoname_id)
    context = {"city": city, "events": _upcoming_events().filter(city=city)}
    return render(request, "booking/city.html", context)


@require_GET
@never_cache  # A visitor who goes back to book more seats needs a new `page_key`.
def event_detail(request: HttpRequest, event_id: int) -> HttpResponse:
    """Show an event with its seating plan, which `live.py` keeps up to date."""
    event = get_object_or_404(Event.objects.select_related("city__country"), pk=event_id)
    context = {**seating_context(event, request.user.pk), "page_key": uuid4()}
    return render(request, "booking/event.html", context)


@require_POST
def book(request: HttpRequest, event_id: int) -> HttpResponse:
    """Book the seats that the visitor selected, or the requested number of available seats."""
    event = get_object_or_404(Event, pk=event_id)
    if not isinstance(request.user, User):
        return redirect_to_login(event.get_absolute_url())
    form = SeatsForm(request.POST, seats=event.seats)
    if event.starts_at < timezone.now():
        messages.error(request, "This event is over.")
        return redirect(event)
    if not form.is_valid():
        messages.error(request, form.first_error())
        return redirect(event)
    data = form.cleaned_data
    try:
        if data["how"] == "any":
            booked = book_any_seats(event.pk, request.user, data["count"], form.order_key())
        else:
            booked = book_seats(event.pk, request.user, data["seat"], form.order_key())
    except Event.DoesNotExist:
        raise Http404("The event has just been deleted.") from None
    except SeatsUnavailable as error:
        messages.error(request, str(error))
        return redirect(event)
    numbers = ", ".join(str(booking.seat) for booking in booked)
    noun = "seat" if len(booked) == 1 else "seats"
    messages.success(request, f"You booked {noun} {numbers} for {event.title}.")
    return redirect("booking:bookings")


@require_GET
@login_required
def booking_list(request: HttpRequest) -> HttpResponse:
    """List the user's bookings."""
    user_bookings = Booking.objects.filter(user=request.user.pk).select_related(
        "event__city__country"
    )
    minutes = PAYMENT_TIMEOUT.seconds // 60
    return render(request, "booking/bookings.html", {"bookings": user_bookings, "minutes": minutes})


@require_POST
@login_required
def pay_booking(request: HttpRequest, booking_id: int) -> HttpResponse:
    """Mark a booking as paid. The demo does not process real payments."""
    assert isinstance(request.user, User)
    try:
        booking = pay(booking_id, request.user)
    except Booking.DoesNotExist:
        raise Http404("The booking was not found. It may have expired.") from None
    messages.success(
        request, f"You have paid for seat {booking.seat}. Your ticket will be sent by email."
    )
    return redirect("booking:bookings")


@require_POST
@login_required
def cancel_booking(request: HttpRequest, booking_id: int) -> HttpResponse:
    """Cancel one of the user's bookings."""
    assert isinstance(request.user, User)
    try:
        cancel(booking_id, request.user)
    except Booking.DoesNotExist:
        raise Http404("The booking was not found.") from None
    messages.success(request, "Your booking has been canceled.")
    return redirect("booking:bookings")


@require_http_methods(["GET", "HEAD", "POST"])
def sign_up(request: HttpRequest) -> HttpResponse:
    """Create an account, which is valid on every node, and log the user in."""
    form = SignUpForm(request.POST or None)
    user = form.create_user()
    if form.has_error("username", "unique"):
        # After a double click, the other request has created the account with the same password.
        username = request.POST["username"].strip()
        user = authenticate(request, username=username, password=request.POST.get("password1"))
    if user is not None:
        login(request, user)
        return redirect("booking:events")
    return render(request, "registration/sign_up.html", {"form": form})


@require_http_methods(["GET", "HEAD", "POST"])
def pair_list(request: HttpRequest) -> HttpResponse:
    """Show a searchable list of key-value pairs and a form for setting a key."""
    form = PairForm(request.POST or None)
    if request.method == "POST" and form.is_valid():
        Pair(**form.cleaned_data).save()
        messages.success(request, f"The key {form.cleaned_data['key']} was saved.")
        return redirect("booking:kv")
    query = request.GET.get("q", "").strip()
    matches = Pair.objects.live().filter(Q(key__icontains=query) | Q(value__icontains=query))
    context = {"form": form, "pairs": matches[:PAIRS_MAX], "query": query, "shown_max": PAIRS_MAX}
    return render(request, "booking/kv.html", context)


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    """Reject a form whose CSRF token is wrong, unless it repeats a login that has succeeded.

    Logging in replaces the CSRF cookie, so the second click of a slow double click can send the
    old token with the new cookie.
    """
    view_name = request.resolver_match.url_name if request.resolver_match else None
    username = request.POST.get("username", "").strip()
    if view_name in ("login", "sign_up") and username and username == request.user.get_username():
        return redirect(LoginView(request=request).get_success_url())
    return csrf.csrf_failure(request, reason)


def not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Return a 404 page that has the site's navigation and the bar of machines."""
    return render(request, "booking/not_found.html", status=404)
