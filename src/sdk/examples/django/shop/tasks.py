from django_tasks import task

from .models import Order


@task
def confirm(order_id):
    Order.objects.filter(pk=order_id).update(is_confirmed=True)
