"""Adds the table in which `raftonce` records the runs of its jobs."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("raftdjango", "0004_named_locks")]

    operations = [
        migrations.CreateModel(
            name="JobRun",
            fields=[
                (
                    "id",
                    models.BigAutoField(
                        auto_created=True, primary_key=True, serialize=False, verbose_name="ID"
                    ),
                ),
                ("job", models.CharField(db_index=True, max_length=100, verbose_name="job")),
                ("started_ms", models.BigIntegerField(verbose_name="started at")),
                ("machine", models.TextField(verbose_name="machine")),
                ("exit_status", models.IntegerField(null=True, verbose_name="exit status")),
            ],
            options={
                "verbose_name": "job run",
                "verbose_name_plural": "job runs",
                "db_table": "raft_job_run",
                "default_permissions": (),
            },
        ),
    ]
