"""A data migration that changes the unit of all amounts, for example from euros to cents.

The schema stays the same, so code for the other unit raises no error: it shows and stores wrong
amounts. Running the migration twice produces wrong amounts too.
"""

from django.db import migrations
from django.db.models import F

from . import hooks


def multiply_amounts(factor, hook):
    def convert(apps, change):
        orders = apps.get_model("orders", "Order").objects
        orders.update(price=change(F("price")), paid=change(F("paid")))
        apps.get_model("orders", "Heartbeat").objects.update(one_euro=change(F("one_euro")))

    def forward(apps, schema_editor):
        convert(apps, lambda amount: amount * factor)
        hooks.reach(hook)

    def backward(apps, schema_editor):
        convert(apps, lambda amount: amount / factor)

    return migrations.RunPython(forward, backward)
