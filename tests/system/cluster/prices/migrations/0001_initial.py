from django.db import migrations, models


class Migration(migrations.Migration):
    operations = (
        migrations.CreateModel(
            "Price",
            [("id", models.BigAutoField(primary_key=True)), ("amount", models.IntegerField())],
        ),
    )
