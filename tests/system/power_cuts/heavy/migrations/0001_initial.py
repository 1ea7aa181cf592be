from django.db import migrations, models


def primary_key():
    return ("id", models.BigAutoField(auto_created=True, primary_key=True, verbose_name="ID"))


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel("Supplier", [primary_key()]),
        migrations.CreateModel(
            "Product",
            [
                primary_key(),
                ("code", models.CharField(max_length=400, unique=True)),
                ("description", models.TextField()),
                ("supplier", models.ForeignKey("heavy.Supplier", models.CASCADE)),
            ],
        ),
        migrations.CreateModel(
            "Order",
            [primary_key(), ("product", models.ForeignKey("heavy.Product", models.DO_NOTHING))],
        ),
        migrations.CreateModel(
            "Price",
            [
                primary_key(),
                ("code", models.CharField(max_length=400)),
                ("cents", models.PositiveIntegerField()),
            ],
        ),
        migrations.AddIndex(
            "Price", models.Index(fields=["code", "cents"], name="heavy_price_lookup")
        ),
    )
