"""`python -m shop.script SECONDS` reads single rows, and prints the mean time of a query in ms."""

import sys
import time

import django


def main() -> None:
    django.setup()
    from shop.fill import PRODUCTS
    from shop.models import Product

    Product.objects.get(pk=1)  # This query opens the connections.
    began_s = time.perf_counter()
    count = 0
    while not count or time.perf_counter() - began_s < float(sys.argv[1]):
        Product.objects.get(pk=1 + count % PRODUCTS)
        count += 1
    print(1000 * (time.perf_counter() - began_s) / count)


if __name__ == "__main__":
    main()
