"""Adds the permissions of the admin's history page, and the table for its previews and undos."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("raftdjango", "0006_channel_messages")]

    operations = [
        migrations.CreateModel(
            name="History",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
            ],
            options={
                "verbose_name": "history",
                "verbose_name_plural": "history",
                "permissions": [
                    ("view_history", "Can view the history of changes"),
                    ("undo_history", "Can undo changes"),
                ],
                "managed": False,
                "default_permissions": (),
            },
        ),
        migrations.CreateModel(
            name="UndoJob",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("stage", models.CharField(max_length=16)),
                ("updated_at", models.DateTimeField()),
                ("step", models.TextField(default="")),
                ("percent", models.SmallIntegerField(null=True)),
                ("report", models.BinaryField(default=b"")),
            ],
            options={"db_table": "raft_undo_job", "default_permissions": ()},
        ),
    ]
