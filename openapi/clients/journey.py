"""Example for the client from openapi-python-client.

    python journey.py DIR URL URL URL

DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.
"""

import json
import os
import signal
import ssl
import sys

from tertulia_client import AuthenticatedClient, Client
from tertulia_client.api.messages import ack_message, extend_lease, receive_messages, send_messages
from tertulia_client.api.queues import put_queue
from tertulia_client.api.sessions import create_session, delete_current_session
from tertulia_client.api.subscriptions import ack_subscription_message, put_subscription, receive_subscription_messages
from tertulia_client.api.topics import publish_messages, put_topic
from tertulia_client.api.users import get_current_user, register_user
from tertulia_client.models import (
    LeaseExtension,
    OutgoingMessage,
    Problem,
    QueueConfig,
    ReceivedMessage,
    ReceiveRequest,
    Registration,
    SendRequest,
    SessionRequest,
    SubscriptionConfig,
    SubscriptionFilter,
    TopicConfig,
)

directory, *urls = sys.argv[1:]
tls = ssl.create_default_context(cafile=os.path.join(directory, "ca.pem"))


def ok(response):
    """Returns the result of a call, or exits if the call failed."""
    if response.status_code >= 400:
        raise SystemExit(f"{response.parsed or response.content}")
    return response.parsed


def events(client, queue):
    """Yields the messages of an event stream. The generated function would block until EOF."""
    path = f"/v1/queues/{queue}/stream?max_in_flight=1"
    with client.get_httpx_client().stream("GET", path, timeout=30) as response:
        for line in response.iter_lines():
            if line.startswith('data: {"id"'):
                yield ReceivedMessage.from_dict(json.loads(line[6:]))


# Register and log in. The session token is valid on every node.
anonymous = Client(base_url=urls[0], verify_ssl=tls)
credentials = {"username": "alice", "password": "correct horse"}
ok(register_user.sync_detailed(client=anonymous, body=Registration(**credentials)))
session = ok(create_session.sync_detailed(client=anonymous, body=SessionRequest(**credentials)))
one, two, three = (AuthenticatedClient(base_url=url, token=session.token, verify_ssl=tls) for url in urls)

# Send through the first node, then receive and extend the lease through the second.
ok(put_queue.sync_detailed("orders", client=one, body=QueueConfig(lease_seconds=60)))
sent = SendRequest(messages=[OutgoingMessage(body="two coffees")])
result = ok(send_messages.sync_detailed("orders", client=one, body=sent, idempotency_key="order-17"))
assert result.results[0].status == "stored", result
options = ReceiveRequest(wait_seconds=5)
(message,) = ok(receive_messages.sync_detailed("orders", client=two, body=options)).messages
assert (message.body, message.sender) == ("two coffees", "alice"), message
extension = LeaseExtension(lease_seconds=600)
lease = ok(extend_lease.sync_detailed("orders", message.receipt, client=two, body=extension))
assert lease.receipt == message.receipt, lease

# Kill the second node. The lease is replicated, so the third node can accept the ack.
with open(os.path.join(directory, "node-2", "pid"), encoding="ascii") as pid:
    os.kill(int(pid.read()), signal.SIGKILL)
ok(ack_message.sync_detailed("orders", message.receipt, client=three))

# Publish through the first node and receive through the third.
sports = SubscriptionConfig(filter_=SubscriptionFilter(routing_key="sports.#"))
ok(put_topic.sync_detailed("news", client=three, body=TopicConfig()))
ok(put_subscription.sync_detailed("news", "sports", client=one, body=sports))
news = SendRequest(messages=[OutgoingMessage(body="goal", routing_key="sports.football")])
published = ok(publish_messages.sync_detailed("news", client=one, body=news))
assert published.results[0].matched_subscriptions == 1, published
(message,) = ok(receive_subscription_messages.sync_detailed("news", "sports", client=three, body=options)).messages
assert message.body == "goal", message
ok(ack_subscription_message.sync_detailed("news", "sports", message.receipt, client=one))

# Receive a pushed message from an event stream.
ok(send_messages.sync_detailed("orders", client=one, body=sent))
message = next(events(three, "orders"))
assert message.body == "two coffees", message

# Log out. This revokes the token on every node.
ok(delete_current_session.sync_detailed(client=one))
error = get_current_user.sync(client=three)
assert isinstance(error, Problem) and error.code == "unauthenticated", error
