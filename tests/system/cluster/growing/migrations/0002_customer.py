"""The foreign key's index is deferred SQL, so Django would record this migration after its commit."""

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
