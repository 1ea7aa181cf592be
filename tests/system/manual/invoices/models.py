from django.db import models


class Invoice(models.Model):
    file = models.FileField()


class Task(models.Model):
    """The columns of Celery's outbox that a restore uses."""

    task = models.TextField()
    task_id = models.TextField()
    error = models.TextField()

    class Meta:
        db_table = "raft_outbox"
