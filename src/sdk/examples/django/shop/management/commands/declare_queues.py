from django.core.management import BaseCommand
from django_tasks import task_backends

from ...broker import client


class Command(BaseCommand):
    help = "Creates the queues. Run it with each deployment, like migrate."

    def handle(self, *args, **options):
        for queue in ["kitchen", *task_backends["default"].queues]:
            client().ensure_queue(queue)
