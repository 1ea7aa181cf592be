"""Migrate a stock SQLite file and fill it: `python -m tests.system.sites.project.prepare ROUNDS USERS STOCK`."""

from __future__ import annotations

import gc
import sys

import django
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection


def create(model: str, **fields: object) -> django.db.models.Model:
    return apps.get_model(model).objects.create(**fields)


def main(rounds: int, users: int, stock: int) -> None:
    """Create the users and, for each round, a parent page, a product and a last item in stock."""
    gc.set_threshold(200_000)
    django.setup()
    # Create Oscar's tables directly from its models, because its migrations would take longer than
    # the rest of the setup.
    shop = (app.label for app in apps.get_app_configs() if app.name.startswith("oscar"))
    settings.MIGRATION_MODULES = dict.fromkeys(shop)
    connection.cursor().execute("PRAGMA synchronous = OFF")
    call_command("migrate", run_syncdb=True, verbosity=0, skip_checks=True)
    for number in range(users):
        apps.get_model("auth.User").objects.create_superuser(f"user{number}", password="secret")
    create("address.Country", iso_3166_1_a2="GB", printable_name="UK", is_shipping_country=True)
    books = create("catalogue.ProductClass", name="Books")
    partner = create("partner.Partner")
    article = apps.get_model("project.Article")
    home = apps.get_model("wagtailcore.Page").objects.get(depth=2)
    for number in range(rounds):
        parent = home.add_child(instance=article(title=f"round-{number}"))
        # Treebeard adds the first child through a different code path, which has its own race.
        parent.add_child(instance=article(title="first", body="final")).save_revision().publish()
        for title, quantity in ((f"book-{number}", stock), (f"last-{number}", 1)):
            product = create("catalogue.Product", title=title, product_class=books)
            offer = {
                "partner": partner,
                "partner_sku": title,
                "price": 10,
                "num_in_stock": quantity,
            }
            create("partner.StockRecord", product=product, **offer)
    connection.cursor().execute("PRAGMA journal_mode = WAL")
    connection.close()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
