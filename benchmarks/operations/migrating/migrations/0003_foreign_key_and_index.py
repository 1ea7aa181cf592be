from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("migrating", "0002_alter_field")]
    operations = [migrations.AddField("Order", "customer", models.ForeignKey("Customer", models.CASCADE, null=True)), migrations.AddIndex("Order", models.Index(fields=["title"], name="order_title")),]
