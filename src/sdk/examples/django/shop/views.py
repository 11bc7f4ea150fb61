from django.core.exceptions import BadRequest
from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from .broker import client
from .models import Order
from .tasks import confirm

MENU = {"coffee", "tea"}


@require_POST
@transaction.atomic
def place_order(request, item):
    order = Order.objects.create(item=item)
    transaction.on_commit(lambda: client().send("kitchen", item, dedup_id=f"order-{order.pk}"))
    transaction.on_commit(lambda: confirm.enqueue(order.pk))
    if item not in MENU:
        raise BadRequest("not on the menu")  # Rolls back, so nothing is sent.
    return JsonResponse({"id": order.pk})


def count_orders(request):
    return JsonResponse({"confirmed": Order.objects.filter(is_confirmed=True).count()})


urlpatterns = [path("orders", count_orders), path("orders/<item>", place_order)]
