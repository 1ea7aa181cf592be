from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = (("catalog", "0001_initial"),)
    operations = (
        migrations.AddField("Product", "stock", models.IntegerField(default=1, db_index=True)),
    )
