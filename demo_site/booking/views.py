"""Views for the booking site.

Reads are served from this node's local database. Writes are replicated through the Raft log.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.contrib import messages
from django.contrib.auth import login
from django.contrib.auth.decorators import login_required
from django.contrib.auth.forms import UserCreationForm
from django.contrib.auth.models import User
from django.contrib.auth.views import redirect_to_login
from django.core.paginator import Paginator
from django.db.models import Q
from django.http import Http404, HttpResponse
from django.shortcuts import get_object_or_404, redirect, render
from django.utils import timezone
from django.views.decorators.http import require_GET, require_http_methods, require_POST

from demo_site.booking import live
from demo_site.booking.forms import PairForm, SeatsForm
from demo_site.booking.models import Booking, City, Event, Pair, normalize_for_search
from demo_site.booking.seats import (
    PAYMENT_TIMEOUT,
    SEATS_PER_BOOKING_MAX,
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
def event_detail(request: HttpRequest, event_id: int) -> HttpResponse:
    """Show an event with its seating plan, which `live.py` keeps up to date."""
    # Get the log index before reading the rows, so that the live updates miss no changes.
    log_index = live.current_index()
    event = get_object_or_404(Event.objects.select_related("city__country"), pk=event_id)
    owners = dict(event.bookings.values_list("seat", "user_id"))
    user_id = request.user.pk
    seats = [
        {"number": number, "state": _seat_state(owners.get(number), user_id)}
        for number in range(1, event.seats + 1)
    ]
    context = {
        "event": event,
        "seats": seats,
        "index": log_index,
        "over": event.starts_at < timezone.now(),
        "counts": range(1, min(SEATS_PER_BOOKING_MAX, event.seats_left) + 1),
        "seats_max": SEATS_PER_BOOKING_MAX,
    }
    return render(request, "booking/event.html", context)


def _seat_state(owner: int | None, user_id: int | None) -> str:
    if owner is None:
        return "free"
    return "mine" if owner == user_id else "taken"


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
    try:
        if form.cleaned_data["how"] == "any":
            booked = book_any_seats(event.pk, request.user, form.cleaned_data["count"])
        else:
            booked = book_seats(event.pk, request.user, form.cleaned_data["seat"])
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
        event = cancel(booking_id, request.user)
    except Booking.DoesNotExist:
        raise Http404("The booking was not found.") from None
    messages.success(request, f"Your booking for {event.title} has been canceled.")
    return redirect("booking:bookings")


@require_http_methods(["GET", "HEAD", "POST"])
def sign_up(request: HttpRequest) -> HttpResponse:
    """Create an account, which is valid on every node, and log the user in."""
    form: UserCreationForm[Any] = UserCreationForm(request.POST or None)
    if request.method == "POST" and form.is_valid():
        login(request, form.save())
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


def not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Return a 404 page that has the site's navigation and the bar of machines."""
    return render(request, "booking/not_found.html", status=404)
