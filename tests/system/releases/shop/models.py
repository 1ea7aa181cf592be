"""The models of the stored databases. If you change them, regenerate the stored files."""

from django.db import models


class Account(models.Model):
    name = models.CharField(max_length=40, unique=True)
    balance = models.IntegerField(default=0)


class Order(models.Model):
    account = models.ForeignKey(Account, models.CASCADE)
    price = models.DecimalField(max_digits=8, decimal_places=2, null=True)
    weight = models.FloatField(null=True)
    placed = models.DateTimeField(auto_now_add=True)
    details = models.JSONField(null=True)
    label = models.BinaryField(null=True)


class Coupon(models.Model):
    code = models.UUIDField(primary_key=True)
    text = models.TextField()


class Reading(models.Model):
    value = models.IntegerField()
