"""One Django project with Wagtail, django-mptt and Oscar, set up as their manuals say."""
