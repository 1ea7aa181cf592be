"""The benchmark of migrations, and the Django app whose migrations it runs."""
