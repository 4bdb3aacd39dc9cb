"""The shop's tasks.  Without an app as their first argument, they are shared tasks."""

from coord_celery import singleton_task

from shop.models import Order, Total


@singleton_task(unique_on=("product",), rerun_if_dirty=True)
def count_orders(product):
    orders = Order.objects.filter(product=product).count()
    Total(product=product, orders=orders).save()


@singleton_task(on_conflict="skip")
def report():
    totals = dict(Total.objects.values_list("product", "orders"))
    print(f"totals: {totals}")
