"""Adds a foreign key, whose index Django creates with deferred SQL.

Stock Django records such a migration only after the migration's transaction has committed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("growing", "0001_initial")]
    operations = [
        migrations.AlterField("Gate", "name", models.CharField(max_length=20)),
        migrations.AddField(
            "Order", "customer", models.ForeignKey("auth.User", models.CASCADE, null=True)
        ),
        migrations.AddIndex("Order", models.Index(fields=["text"], name="order_text")),
    ]
