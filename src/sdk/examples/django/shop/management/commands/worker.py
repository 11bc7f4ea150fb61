from django.core.management import BaseCommand
from django.utils.module_loading import autodiscover_modules
from django_tasks import task_backends

from ...broker import client


class Command(BaseCommand):
    help = "Runs tasks until it receives SIGTERM or SIGINT."

    def handle(self, *args, **options):
        autodiscover_modules("tasks")
        backend = task_backends["default"]
        handlers = dict.fromkeys(backend.queues, backend.handle)
        client().consume(handlers, concurrency=8, standalone=True)
