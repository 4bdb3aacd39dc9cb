"""Orders, and the totals that a task calculates from them."""

from django.db import models


class Order(models.Model):
    product = models.CharField(max_length=50)


class Total(models.Model):
    product = models.CharField(max_length=50, primary_key=True)
    orders = models.IntegerField()
