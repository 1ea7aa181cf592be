"""Makes each order 4 kB long, and then copies and indexes them all."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("growing", "0003_names")]
    operations = [
        migrations.RunSQL(
            "UPDATE growing_order SET text = id || hex(zeroblob(2000))", migrations.RunSQL.noop
        ),
        migrations.AlterField("Order", "text", models.TextField(null=True)),
    ]
