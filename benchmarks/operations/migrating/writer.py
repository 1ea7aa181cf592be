"""Create ten rows per second until stdin is closed, then print the longest wait and the errors."""

from __future__ import annotations

import json
import select
import sys
import time
from collections import Counter

import django
from django.db import OperationalError, connection


def main() -> None:
    django.setup()
    errors: Counter[str] = Counter()
    is_first = True
    longest_s = 0.0
    while True:
        is_last = bool(select.select([sys.stdin], [], [], 0.1)[0])
        asked_at = time.monotonic()
        while True:
            try:
                with connection.cursor() as cursor:
                    cursor.execute('INSERT INTO "migrating_customer" ("id") VALUES (%s)', (None,))
                break
            except OperationalError as error:
                errors[type(error).__name__] += 1
        if is_first:
            print("ready", flush=True)
        else:
            longest_s = max(longest_s, time.monotonic() - asked_at)
        is_first = False
        if is_last:
            print(json.dumps({"longest_s": longest_s, "errors": errors}))
            return


if __name__ == "__main__":
    main()
