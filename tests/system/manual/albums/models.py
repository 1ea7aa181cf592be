from django.core.files.storage import storages
from django.db import models


class Album(models.Model):
    title = models.TextField()

    def __str__(self):
        return self.title


class Photo(models.Model):
    album = models.ForeignKey(Album, models.CASCADE)
    file = models.FileField()
    preview = models.FileField(storage=storages["previews"])

    def __str__(self):
        return self.file.name
