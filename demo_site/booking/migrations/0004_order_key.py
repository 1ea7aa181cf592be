from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('booking', '0003_versions'),
    ]

    operations = [
        migrations.AddField(
            model_name='booking',
            name='order_key',
            field=models.UUIDField(editable=False, null=True),
        ),
    ]
