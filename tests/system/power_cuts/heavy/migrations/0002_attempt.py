"""An empty migration. Each script that migrates supplies its own operations."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = (("heavy", "0001_initial"),)
