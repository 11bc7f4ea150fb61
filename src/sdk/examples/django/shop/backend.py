"""A backend for Django's tasks framework. With Django 6, import from `django.tasks` instead."""

from django.db import close_old_connections
from django.utils import timezone
from django_tasks import TaskContext, TaskResult, TaskResultStatus
from django_tasks.backends.base import BaseTaskBackend

from .broker import client

# Messages can name only these tasks, so a sender cannot make a worker import or call anything else.
TASKS = {}


class TertuliaBackend(BaseTaskBackend):
    supports_async_task = True
    supports_defer = True
    supports_priority = True

    def validate_task(self, task):
        """Django calls this whenever a task is defined."""
        super().validate_task(task)
        TASKS.setdefault(task.module_path, task)

    def enqueue(self, task, args, kwargs):
        self.validate_task(task)
        call = {"task": task.module_path, "args": args, "kwargs": kwargs}
        sent = client().send_message(
            task.queue_name,
            call,
            deliver_at=task.run_after,
            # Django's priorities range from -100 to 100, and the broker's from 0 to 31.
            priority=min(max(task.priority + 16, 0), 31),
            idempotent=True,
        )
        return self._result(task, call, sent.uuid, timezone.now(), attempts=0)

    def handle(self, message):
        call = message.json()
        # An unknown task fails and is retried, because a newer worker may know it.
        task = TASKS[call["task"]]
        result = self._result(task, call, message.uuid, message.sent_at, message.failure_count + 1)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        close_old_connections()
        try:
            task.call(*context, *call["args"], **call["kwargs"])
        finally:
            close_old_connections()

    def _result(self, task, call, uuid, enqueued_at, attempts):
        started_at = timezone.now() if attempts else None
        return TaskResult(
            task=task,
            id=uuid,
            status=TaskResultStatus.RUNNING if attempts else TaskResultStatus.READY,
            enqueued_at=enqueued_at,
            started_at=started_at,
            last_attempted_at=started_at,
            finished_at=None,
            args=call["args"],
            kwargs=call["kwargs"],
            backend=self.alias,
            errors=[],
            worker_ids=["tertulia"] * attempts,
        )
