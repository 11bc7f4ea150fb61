"""The teams, their queues and topics, and the traffic that goes through them.

A *source* is what a consumer receives from: `QUEUE` or `TOPIC/SUBSCRIPTION`. A *client* is `python`, `typescript`, `aws` or
`webhook`. The TypeScript application belongs to the team `billing`, and the other clients to `shop`.
"""

import dataclasses

TEAMS = {"python": "shop", "typescript": "billing", "aws": "shop"}
# The values that docs/teams.md recommends.
QUOTAS = {"messages": 100_000, "bytes": 1_000_000_000, "queues": 100, "requests_per_second": 200}
LEASE_SECONDS = 10


@dataclasses.dataclass(frozen=True)
class Flow:
    """What one client sends to the queue or topic `target`. Each message must arrive at each of the `sources`.

    A keyed message is retried until it is confirmed. With `dead_letter_queue`, the consumer rejects some messages.
    """

    target: str
    client: str | None
    sources: tuple
    is_topic: bool = False
    is_keyed: bool = True
    is_ordered: bool = False
    has_delays: bool = False
    dead_letter_queue: str | None = None


CONTINUOUS = [
    Flow("shop.orders", "python", ("shop.orders",), is_ordered=True, dead_letter_queue="shop.failed"),
    Flow("billing.invoices", "python", ("billing.invoices",), has_delays=True),
    Flow("shop.events", "python", ("shop.events/analytics", "shop.events/notify", "billing.ledger"), is_topic=True, is_ordered=True),
    Flow("billing.reminders", "typescript", ("billing.reminders",), is_keyed=False, has_delays=True, dead_letter_queue="billing.failed"),
    Flow("billing.payments", "typescript", ("billing.payments",), is_ordered=True),
    Flow("shop-jobs.fifo", "aws", ("shop-jobs.fifo",), is_ordered=True),
    Flow("shop-shipments.fifo", "aws", ("shop-warehouse.fifo", "shop-tracking.fifo"), is_topic=True, is_ordered=True),
]
# This queue is filled at the start and paused until the end, so that its messages go through every event.
BACKLOG = Flow("billing.archive", None, ("billing.archive",), is_ordered=True)
# Each of these gets a message from a schedule every minute.
SCHEDULED = [
    Flow("shop.reports", None, ("shop.reports",)),
    Flow("billing.closing", None, ("billing.closing/books",), is_topic=True),
]
FLOWS = {flow.target: flow for flow in [*CONTINUOUS, BACKLOG, *SCHEDULED]}

CONSUMERS = {
    "python": ["shop.orders", "shop.failed", "shop.events/analytics", "shop.reports", "billing.payments"],
    "typescript": ["billing.invoices", "billing.ledger", "billing.reminders", "billing.failed", "billing.payments",
                   "billing.archive", "billing.closing/books"],
    "aws": ["shop-jobs.fifo", "shop-warehouse.fifo", "shop-tracking.fifo"],
    "webhook": ["shop.events/notify"],
}


def path_of(name, is_topic=False):
    """Returns the path of a source or a topic, relative to `/v1/`."""
    topic, _, subscription = name.partition("/")
    if subscription:
        return f"topics/{topic}/subscriptions/{subscription}"
    return f"topics/{name}" if is_topic else f"queues/{name}"


def create_teams(node, admin):
    """Sets up the teams as docs/teams.md does. `admin` makes a request as the administrator."""
    for team in sorted(set(TEAMS.values())):
        node.register(team, retry_interval=0.2)
        admin("PATCH", f"users/{team}", {"quotas": QUOTAS})
        for separator in ".-":
            admin("PUT", f"reservations/{team}{separator}*", {"owner": team})


def create_objects(shop, billing):
    """Creates the queues, topics and grants of each team, except those of the AWS client."""
    # Only a rejection should dead-letter a message, however many faults it meets.
    unordered = {"lease_seconds": LEASE_SECONDS, "max_failures": 100, "backoff_min_seconds": 1, "backoff_max_seconds": 2}
    ordered = unordered | {"ordering": "group"}
    for team, path, body in [
        (shop, "queues/shop.failed", unordered),
        (shop, "queues/shop.orders", ordered | {"dead_letter_queue": "shop.failed"}),
        (shop, "queues/shop.reports", unordered),
        (shop, "topics/shop.events", {}),
        (shop, "topics/shop.events/subscriptions/analytics", ordered),
        (shop, "topics/shop.events/subscriptions/notify", ordered),
        (shop, "topics/shop.events/grants/billing", {"permissions": ["subscribe"]}),
        (billing, "queues/billing.failed", unordered),
        (billing, "queues/billing.reminders", unordered | {"dead_letter_queue": "billing.failed"}),
        (billing, "queues/billing.invoices", unordered),
        (billing, "queues/billing.invoices/grants/shop", {"permissions": ["send"]}),
        (billing, "queues/billing.payments", ordered),
        (billing, "queues/billing.payments/grants/shop", {"permissions": ["receive"]}),
        (billing, "queues/billing.ledger", ordered),
        (billing, "topics/shop.events/subscriptions/billing", {"deliver_to": "billing.ledger", "ordering": "group"}),
        (billing, "queues/billing.archive", ordered | {"paused": True}),
        (billing, "topics/billing.closing", {}),
        (billing, "topics/billing.closing/subscriptions/books", unordered),
    ]:
        team("PUT", path, body)
