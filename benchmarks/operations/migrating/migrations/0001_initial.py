from django.db import migrations, models


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel("Customer", [("id", models.BigAutoField(primary_key=True))]),
        migrations.CreateModel(
            "Order",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("number", models.IntegerField(db_index=True)),
                ("title", models.CharField(max_length=80)),
                ("cents", models.IntegerField()),
                ("created", models.DateTimeField()),
            ],
        ),
    ]
