from django.db import migrations


class Migration(migrations.Migration):
    """Each test patches in its own operations."""

    dependencies = (("ledger", "0001_initial"),)
