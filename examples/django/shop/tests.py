"""`python manage.py test` needs neither Redis nor a coord cluster."""

from coord_celery.testing import without_servers
from django.db import transaction
from django.test import TestCase
from mysite.celery import app

from shop.models import Order, Total
from shop.tasks import count_orders


def queued_tasks():
    with app.connection_for_read() as connection:
        return connection.SimpleQueue("celery").qsize()


class OrderTest(TestCase):
    def setUp(self):
        self.enterContext(without_servers(app))

    def test_orders_of_one_product_queue_one_task(self):
        with self.captureOnCommitCallbacks(execute=True):
            for product in ("pen", "pen", "ink"):
                self.client.post(f"/order/{product}")
        assert queued_tasks() == 2

    def test_rollback_leaves_the_key_free(self):
        with self.captureOnCommitCallbacks(execute=True), transaction.atomic():
            self.client.post("/order/pen")
            transaction.set_rollback(True)
        assert queued_tasks() == 0
        count_orders.delay("pen")
        assert queued_tasks() == 1

    def test_task_counts_the_orders(self):
        Order.objects.create(product="pen")
        count_orders("pen")  # outside of a worker, a direct call takes no lock
        assert Total.objects.get(product="pen").orders == 1
