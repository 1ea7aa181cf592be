from django.core.cache import cache
from django.core.files.base import ContentFile
from django.db import migrations, models


def add_logo(apps, schema_editor):
    if schema_editor.connection.alias == "default":
        cache.set("migrated", 1)
        apps.get_model("gallery", "Picture").objects.create(file=ContentFile(b"logo", "logo"))


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel(
            "Picture", [("id", models.BigAutoField(primary_key=True)), ("file", models.FileField())]
        ),
        migrations.RunPython(add_logo),
    ]
