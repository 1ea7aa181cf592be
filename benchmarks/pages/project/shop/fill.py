"""`python -m shop.fill` creates the tables and initial rows, and prints a session cookie."""

import django
from django.conf import settings
from django.contrib.auth.hashers import make_password
from django.core.management import call_command
from django.db import connection, transaction

PRODUCTS = 200
ORDERS = 2000


def create_users() -> None:
    """Create a user for each product, so that concurrent logins update different rows."""
    from django.contrib.auth.models import User

    password = make_password("benchmarks")
    User.objects.bulk_create(
        User(username=f"user{n + 1}", password=password) for n in range(PRODUCTS)
    )


def main() -> None:
    django.setup()
    from django.contrib.auth.models import User
    from django.test import Client

    from shop.models import Line, Order, Product

    # The shop has no migrations, and its tables refer to the user table, so migrate that first.
    call_command("migrate", verbosity=0)
    call_command("migrate", run_syncdb=True, verbosity=0)
    user = User.objects.create_superuser("customer")
    if settings.PAYMENT_MS is not None:
        create_users()
    for alias in [f"shard_{n}" for n in range(settings.SHARDS)] or ["default"]:
        with transaction.atomic(using=alias):
            products = Product.objects.using(alias).bulk_create(
                Product(pk=n + 1, name=f"product {n}", stock=10**6) for n in range(PRODUCTS)
            )
            orders = Order.objects.using(alias).bulk_create(
                Order(user_id=user.pk, total=3) for _ in range(ORDERS)
            )
            Line.objects.using(alias).bulk_create(
                Line(order=orders[n // 3], product=products[n % PRODUCTS])
                for n in range(3 * ORDERS)
            )
    if settings.SHARDS:
        from raftdjango.shards import shard

        for key in range(PRODUCTS):  # Assign the keys sequentially, so that they spread evenly.
            with shard(key):
                pass
    client = Client()
    client.force_login(user)
    if connection.vendor == "postgresql":
        with connection.cursor() as cursor:
            cursor.execute("VACUUM ANALYZE")
    print(client.cookies["sessionid"].value)


if __name__ == "__main__":
    main()
