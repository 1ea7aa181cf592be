from django.db import migrations, models
from django.db.models.functions import Reverse


class Migration(migrations.Migration):
    dependencies = [("auth", "0012_alter_user_first_name_max_length")]
    operations = [
        migrations.CreateModel(
            "Gate",
            [
                ("id", models.BigAutoField(primary_key=True)),
                ("name", models.CharField(max_length=9)),
            ],
            options={"indexes": [models.Index(Reverse("name"), name="gate")]},
        ),
        migrations.CreateModel(
            "Order", [("id", models.BigAutoField(primary_key=True)), ("text", models.TextField())]
        ),
        migrations.RunSQL(
            "INSERT INTO growing_gate (name) VALUES ('gate')", migrations.RunSQL.noop
        ),
    ]
