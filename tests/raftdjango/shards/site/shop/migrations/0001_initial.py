from django.db import migrations, models


def add_currency(apps, schema_editor):
    apps.get_model("shop.Currency").objects.create(code="EUR")  # This query specifies no database.


def key():
    return "id", models.BigAutoField(
        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
    )


class Migration(migrations.Migration):
    dependencies = [("auth", "__first__")]

    operations = [
        migrations.CreateModel(
            "Order",
            [
                key(),
                ("tenant", models.CharField(max_length=40)),
                (
                    "user",
                    models.ForeignKey(
                        "auth.User", models.DO_NOTHING, db_constraint=False, null=True, blank=True
                    ),
                ),
            ],
        ),
        migrations.CreateModel(
            "Line", [key(), ("order", models.ForeignKey("shop.Order", models.CASCADE))]
        ),
        migrations.CreateModel("Currency", [key(), ("code", models.CharField(max_length=2))]),
        migrations.AddField(
            "Order", "currencies", models.ManyToManyField("shop.Currency", blank=True)
        ),
        # This rebuilds the empty table.
        migrations.AlterField("Currency", "code", models.CharField(max_length=3)),
        migrations.RunPython(add_currency),
    ]
