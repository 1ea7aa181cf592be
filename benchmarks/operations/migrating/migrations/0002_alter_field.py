from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("migrating", "0001_initial")]
    operations = [migrations.AlterField("Order", "title", models.CharField(max_length=200))]
