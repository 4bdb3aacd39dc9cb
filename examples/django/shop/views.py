"""POST /order/pen orders a pen."""

from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import count_orders


@require_POST
@transaction.atomic
def order(request, product):
    Order.objects.create(product=product)
    count_orders.delay_on_commit(product)
    return HttpResponse("ordered\n")


urlpatterns = [path("order/<product>", order)]
