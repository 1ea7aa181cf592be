from django.db import models


class Ticket(models.Model):
    title = models.TextField()
    status = models.TextField(default="open")
    attachment = models.FileField()

    def __str__(self):
        return self.title


class Comment(models.Model):
    ticket = models.ForeignKey(Ticket, models.CASCADE)
    text = models.TextField()

    def __str__(self):
        return self.text
