"""`manage.py seed_events` creates sample events in large cities for visitors to book."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.utils import timezone

from demo_site.booking.models import City, Event

Kind = Event.Kind

SAMPLE_EVENTS: list[tuple[Event.Kind, str, int, str]] = [
    (Kind.CONCERT, "Night of the Strings", 60, "A chamber orchestra plays by candlelight."),
    (Kind.TALK, "How machines agree", 24, "Votes, terms and logs, explained with lighthouses."),
    (Kind.CINEMA, "Open-air cinema", 80, "Bring a blanket. The film is chosen by the audience."),
    (Kind.SPORT, "Rooftop table tennis", 16, "Sixteen players, one table, one evening."),
    (Kind.THEATRE, "The Third Messenger", 48, "A comedy in which every letter arrives twice."),
    (Kind.CONCERT, "Brass in the Park", 100, "Loud, unamplified and great for dancing."),
    (Kind.CINEMA, "Silent films, live piano", 40, "Three reels, two of them restored this year."),
    (Kind.TALK, "Maps of places that moved", 30, "A cartographer on rivers, borders and mistakes."),
    (Kind.THEATRE, "A Quorum of Owls", 36, "A play for five voices, of which three are enough."),
    (Kind.SPORT, "Night run along the water", 70, "Ten kilometers, with lanterns at every turn."),
    (Kind.CONCERT, "One Room, One Cello", 8, "Eight chairs. It sells out."),
]
START_HOURS = (18, 19, 20, 21)


class Command(BaseCommand):
    help = "Creates sample events in the largest cities, unless there are enough upcoming events."

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--count",
            type=int,
            default=96,
            help="Target number of upcoming events. Defaults to %(default)s.",
        )

    def handle(self, *, count: int, **options: Any) -> None:
        """Create as many events as are needed to have `count` upcoming events."""
        now = timezone.now()
        upcoming_count = Event.objects.filter(starts_at__gte=now).count()
        if upcoming_count >= count:
            self.stdout.write(f"There are already {upcoming_count} upcoming events; nothing to do.")
            return
        cities = list(City.objects.order_by("-population")[:count])
        if not cities:
            raise CommandError(
                "There are no cities in the database. Import them with: manage.py import_cities"
            )
        midnight = now.replace(hour=0, minute=0, second=0, microsecond=0)
        events = []
        for number in range(upcoming_count, count):
            kind, title, seats, description = SAMPLE_EVENTS[number % len(SAMPLE_EVENTS)]
            starts_at = midnight + timedelta(
                days=1 + number * 60 // count, hours=START_HOURS[number % len(START_HOURS)]
            )
            events.append(
                Event(
                    # A step of 7 visits every city unless the number of cities is a multiple of 7.
                    city=cities[number * 7 % len(cities)],
                    kind=kind,
                    title=title,
                    description=description,
                    seats=seats,
                    starts_at=starts_at,
                )
            )
        # If two nodes run this command concurrently, they generate the same events. The unique
        # constraint and `ignore_conflicts` ensure that the duplicates are skipped.
        Event.objects.bulk_create(events, ignore_conflicts=True)
        self.stdout.write(self.style.SUCCESS(f"Created {len(events)} events."))
