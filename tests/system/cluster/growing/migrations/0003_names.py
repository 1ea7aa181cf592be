"""Saves every user, and pauses at the gate halfway through."""

from django.db import migrations


def name_users(apps, editor):
    users = list(apps.get_model("auth", "User").objects.order_by("pk"))
    for user in users:
        if user is users[len(users) // 2]:
            editor.connection.cursor().execute("SELECT REVERSE('gate')")
        user.first_name = user.username.title()
        user.save()


class Migration(migrations.Migration):
    dependencies = [("growing", "0002_customer")]
    operations = [migrations.RunPython(name_users, migrations.RunPython.noop)]
