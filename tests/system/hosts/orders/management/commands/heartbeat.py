import time

from django.core.management import BaseCommand
from shop.orders.tasks import heartbeat


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("source")
        parser.add_argument("--every", type=float, metavar="SECONDS")

    def handle(self, source, every, **options):
        heartbeat(source)
        while every:
            time.sleep(every)
            heartbeat(source)
