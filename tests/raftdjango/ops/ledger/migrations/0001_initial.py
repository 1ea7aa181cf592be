from django.db import migrations, models


def key():
    return "id", models.AutoField(primary_key=True)


class Migration(migrations.Migration):
    operations = (
        migrations.CreateModel("Setting", [key(), ("name", models.TextField())]),
        migrations.CreateModel("Account", [key(), ("name", models.TextField())]),
        migrations.CreateModel(
            "Payment",
            [
                key(),
                ("name", models.TextField()),
                ("amount", models.IntegerField()),
                ("account", models.ForeignKey("Account", models.CASCADE, null=True)),
            ],
        ),
    )
