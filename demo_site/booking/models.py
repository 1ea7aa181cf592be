"""Models for cities, events, seat bookings and the key-value store.

These are ordinary Django models. They need no changes to work with a replicated database.
"""

from __future__ import annotations

import sys
import unicodedata
from typing import TYPE_CHECKING, Any, ClassVar, Self

from django.conf import settings
from django.core.exceptions import ValidationError
from django.core.validators import MaxValueValidator, MinValueValidator
from django.db import models, transaction
from django.db.models.functions import Coalesce, Least
from django.db.models.signals import post_delete
from django.dispatch import receiver
from django.urls import reverse
from django.utils import timezone

if TYPE_CHECKING:
    from collections.abc import Iterable

SEATS_MAX = 500
KEY_LENGTH_MAX = 200


def normalize_for_search(text: str) -> str:
    """Normalize text for searching by converting it to lowercase and removing accents.

    For example, this allows a search for "sao paulo" to find São Paulo.
    """
    decomposed = unicodedata.normalize("NFKD", text.casefold())
    return "".join(letter for letter in decomposed if not unicodedata.combining(letter)).strip()


class Country(models.Model):
    """A country, whose primary key is its ISO 3166 code."""

    code = models.CharField(max_length=2, primary_key=True)
    name = models.CharField(max_length=80)
    capital = models.CharField(max_length=80, blank=True)
    continent = models.CharField(max_length=2)
    population = models.PositiveBigIntegerField(default=0)
    currency = models.CharField(max_length=3, blank=True)

    class Meta:
        ordering: ClassVar = ["name"]
        verbose_name_plural = "countries"

    def __str__(self) -> str:
        return self.name


class City(models.Model):
    """A city with more than 15,000 inhabitants. The primary key is its geonames.org id."""

    geoname_id = models.PositiveIntegerField(primary_key=True)
    name = models.CharField(max_length=200)
    folded_name = models.CharField(max_length=200, db_index=True, editable=False)
    country = models.ForeignKey(Country, on_delete=models.PROTECT, related_name="cities")
    latitude = models.FloatField()
    longitude = models.FloatField()
    population = models.PositiveIntegerField(default=0, db_index=True)
    timezone = models.CharField(max_length=40)

    class Meta:
        ordering: ClassVar = ["-population", "name"]
        verbose_name_plural = "cities"

    def __str__(self) -> str:
        return f"{self.name}, {self.country.name}"

    def save(self, *, update_fields: Iterable[str] | None = None, **kwargs: Any) -> None:
        """Save the city, keeping the `folded_name` search field in sync with `name`."""
        self.folded_name = normalize_for_search(self.name)
        if update_fields is not None:
            update_fields = {*update_fields, "folded_name"}
        super().save(update_fields=update_fields, **kwargs)

    def get_absolute_url(self) -> str:
        return reverse("booking:city", args=[self.pk])


class EventQuerySet(models.QuerySet["Event"]):
    def recount_seats(self) -> int:
        """Set `seats_taken` from the bookings, and return the number of events that changed."""
        bookings = Booking.objects.filter(event=models.OuterRef("pk")).order_by().values("event")
        count = models.Subquery(bookings.annotate(count=models.Count("pk")).values("count"))
        # An undo can bring back a booking for a seat that has since been removed.
        taken = Least(Coalesce(count, 0), "seats", output_field=models.IntegerField())
        return self.exclude(seats_taken=taken).update(seats_taken=taken)


class Event(models.Model):
    """An event in a city, with a limited number of seats."""

    class Kind(models.TextChoices):
        """The event categories that visitors can filter by."""

        CONCERT = "concert", "Concert"
        THEATRE = "theatre", "Theatre"
        CINEMA = "cinema", "Cinema"
        TALK = "talk", "Talk"
        SPORT = "sport", "Sport"

    city = models.ForeignKey(City, on_delete=models.PROTECT, related_name="events")
    kind = models.CharField(max_length=10, choices=Kind.choices)
    title = models.CharField(max_length=120)
    description = models.TextField(blank=True)
    starts_at = models.DateTimeField(db_index=True)
    seats = models.PositiveIntegerField(
        validators=[MinValueValidator(1), MaxValueValidator(SEATS_MAX)]
    )
    seats_taken = models.PositiveIntegerField(default=0, editable=False)

    objects = EventQuerySet.as_manager()

    class Meta:
        ordering: ClassVar = ["starts_at", "pk"]
        constraints: ClassVar = [
            models.CheckConstraint(
                name="event_not_oversold",
                condition=models.Q(seats_taken__lte=models.F("seats")),
                # Changing this message requires a new migration.
                violation_error_message="More seats are booked than that.",
            ),
            models.UniqueConstraint(fields=["city", "title", "starts_at"], name="event_once"),
        ]

    def __str__(self) -> str:
        return self.title

    def get_absolute_url(self) -> str:
        return reverse("booking:event", args=[self.pk])

    def clean(self) -> None:
        """Keep every booked seat on the seating plan."""
        if self.pk is None:
            return
        if last := self.bookings.filter(seat__gt=self.seats).order_by("seat").last():
            message = f"Seat {last.seat} is booked. Keep that seat, or delete its booking first."
            raise ValidationError({"seats": message})

    @property
    def seats_left(self) -> int:
        """The number of seats that can still be booked."""
        return self.seats - self.seats_taken


class Booking(models.Model):
    """A user's reservation of a single seat at an event."""

    event = models.ForeignKey(Event, on_delete=models.CASCADE, related_name="bookings")
    seat = models.PositiveIntegerField()
    user = models.ForeignKey(
        settings.AUTH_USER_MODEL, on_delete=models.CASCADE, related_name="bookings"
    )
    booked_at = models.DateTimeField(auto_now_add=True)
    paid_at = models.DateTimeField(null=True, blank=True)
    order_key = models.UUIDField(null=True, editable=False)
    """The idempotency key of the order that booked this seat. See `SeatsForm.order_key()`."""

    class Meta:
        ordering: ClassVar = ["event__starts_at", "event", "seat"]
        constraints: ClassVar = [
            # Every node checks this constraint when it applies the booking's log entry, so only one
            # booking succeeds even if two nodes both saw the seat as available.
            models.UniqueConstraint(fields=["event", "seat"], name="seat_sold_once"),
        ]

    def __str__(self) -> str:
        return f"Seat {self.seat} of {self.event}"

    def clean(self) -> None:
        """Require a seat that is on the seating plan."""
        if self.event_id and self.seat is not None and not 1 <= self.seat <= self.event.seats:
            raise ValidationError({"seat": f"Choose a seat from 1 to {self.event.seats}."})


@receiver(post_delete, sender=Booking)
def recount_seats(instance: Booking, using: str, **kwargs: Any) -> None:
    """Update `seats_taken` whenever a booking is deleted, for example along with its user.

    Counting is safer than subtracting, because Django also sends this signal if another transaction
    has already deleted the row.
    """
    Event.objects.using(using).filter(pk=instance.event_id).recount_seats()


class PairQuerySet(models.QuerySet["Pair"]):
    def live(self) -> Self:
        return self.exclude(expires_at__lte=timezone.now())

    def expired(self) -> Self:
        return self.filter(expires_at__lte=timezone.now())

    def with_prefix(self, prefix: str) -> Self:
        """Return the pairs whose key starts with `prefix`.

        This uses a range lookup because `startswith` is case-insensitive on SQLite.
        """
        return self.filter(key__range=(prefix, prefix + chr(sys.maxunicode) * KEY_LENGTH_MAX))


class Pair(models.Model):
    """A key and its value in the key-value store."""

    key = models.CharField(max_length=KEY_LENGTH_MAX, primary_key=True)
    value = models.TextField(blank=True)
    updated_at = models.DateTimeField(auto_now=True)
    expires_at = models.DateTimeField(null=True, blank=True, db_index=True)
    version = models.PositiveBigIntegerField(db_default=0, editable=False)

    objects = PairQuerySet.as_manager()

    class Meta:
        ordering: ClassVar = ["key"]
        verbose_name = "key-value pair"

    def __str__(self) -> str:
        return self.key

    @transaction.atomic
    def save(self, *, update_fields: Iterable[str] | None = None, **kwargs: Any) -> None:
        """Assign the store's next version number to the pair and save it.

        The version is assigned here so that edits made in the admin also change it.
        """
        counter = LastVersion.objects.first() or LastVersion()
        counter.number += 1
        self.version = counter.number
        counter.save()
        if update_fields is not None:
            update_fields = {*update_fields, "version"}
        super().save(update_fields=update_fields, **kwargs)

    @property
    def etag(self) -> str:
        return f'"{self.version}"'


class LastVersion(models.Model):
    """A single-row table that holds the last version number assigned in the key-value store.

    All keys share this counter, so a key that is deleted and recreated never reuses a version.
    """

    number = models.PositiveBigIntegerField(default=0)

    def __str__(self) -> str:
        return str(self.number)
