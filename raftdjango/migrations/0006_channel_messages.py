"""Adds the table of the channel layer."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("raftdjango", "0005_job_runs")]

    operations = [
        migrations.CreateModel(
            name="ChannelMessage",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("prefix", models.TextField()),
                ("kind", models.SmallIntegerField()),
                ("channel", models.TextField()),
                ("group_name", models.TextField()),
                ("sent_ms", models.BigIntegerField()),
                ("expires_ms", models.BigIntegerField(db_index=True)),
                ("payload", models.BinaryField(default=b"")),
                ("cluster_id", models.BinaryField(default=b"")),
            ],
            options={
                "db_table": "raft_channel_message",
                "default_permissions": (),
                "indexes": [models.Index(fields=["kind", "channel"], name="raft_channel_kind")],
            },
        ),
    ]
