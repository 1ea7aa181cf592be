import socket

from celery import shared_task
from django.db.models import F

from . import hooks
from .models import Heartbeat, Order
from .release import UNITS_PER_EURO, VERSION


@shared_task
def pay(key, euros):
    """Add to the paid amount, so that both a lost task and a repeated task are noticed."""
    Order.objects.filter(key=key).update(paid=F("paid") + euros * UNITS_PER_EURO)


@shared_task(acks_late=True, reject_on_worker_lost=True)
def pay_idempotently(key, euros):
    Order.objects.filter(key=key).update(paid=euros * UNITS_PER_EURO)


@shared_task
def pay_slowly(key, euros):
    hooks.reach("pay_slowly")
    pay(key, euros)


@shared_task
def heartbeat(source):
    Heartbeat.objects.create(
        source=source, machine=socket.gethostname(), version=VERSION, one_euro=UNITS_PER_EURO
    )
