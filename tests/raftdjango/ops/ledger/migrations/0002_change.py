from django.db import migrations


class Migration(migrations.Migration):
    """Each test gives it other operations."""

    dependencies = (("ledger", "0001_initial"),)
