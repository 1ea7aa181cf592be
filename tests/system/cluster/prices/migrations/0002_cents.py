import os

from django.db import connection, migrations

if os.environ.get("QUERY_ON_IMPORT"):
    connection.introspection.table_names()
    connection.close()


def fail_on_request(apps, schema_editor):
    assert os.environ.get("FAILING_DATABASE") != schema_editor.connection.alias, "A bad price."


class Migration(migrations.Migration):
    dependencies = (("prices", "0001_initial"),)
    operations = (
        migrations.RunSQL(
            "UPDATE prices_price SET amount = amount * 100",
            "UPDATE prices_price SET amount = amount / 100",
        ),
        migrations.RunPython(fail_on_request, migrations.RunPython.noop),
    )
