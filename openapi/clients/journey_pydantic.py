"""Example for the Python client from openapi-generator (urllib3 and pydantic).

    python journey_pydantic.py DIR URL URL URL

DIR is the directory of a `tertulia dev` cluster, and the URLs are its three nodes.
"""

import os
import signal
import sys

from tertulia_client import (
    ApiClient,
    ApiException,
    Configuration,
    LeaseExtension,
    MessagesApi,
    OutgoingMessage,
    QueueConfig,
    QueuesApi,
    ReceivedMessage,
    ReceiveRequest,
    Registration,
    SendRequest,
    SessionRequest,
    SessionsApi,
    SubscriptionConfig,
    SubscriptionFilter,
    SubscriptionsApi,
    TopicsApi,
    UsersApi,
)

directory, *urls = sys.argv[1:]


def client_for(url, token=None):
    ca = os.path.join(directory, "ca.pem")
    return ApiClient(Configuration(host=url, access_token=token, ssl_ca_cert=ca))


def events(client, queue):
    """Yields the messages of an event stream. The generated method would block until EOF."""
    request = client.param_serialize(
        "GET",
        "/v1/queues/{queue}/stream",
        {"queue": queue},
        [("max_in_flight", 1)],
        {"Accept": "text/event-stream"},
        auth_settings=["bearer"],
    )
    response = client.call_api(*request).response
    try:
        for line in response:
            if line.startswith(b'data: {"id"'):
                yield ReceivedMessage.from_json(line[6:].decode())
    finally:
        response.close()


# Register and log in. The session token is valid on every node.
anonymous = client_for(urls[0])
credentials = {"username": "alice", "password": "correct horse"}
UsersApi(anonymous).register_user(Registration(**credentials))
session = SessionsApi(anonymous).create_session(SessionRequest(**credentials))
token = session.token.get_secret_value()
one, two, three = (client_for(url, token) for url in urls)

# Send through the first node, then receive and extend the lease through the second.
QueuesApi(one).put_queue("orders", queue_config=QueueConfig(lease_seconds=60))
sent = SendRequest(messages=[OutgoingMessage(body="two coffees")])
result = MessagesApi(one).send_messages("orders", sent, idempotency_key="order-17")
assert result.results[0].status == "stored", result
options = ReceiveRequest(wait_seconds=5)
(message,) = MessagesApi(two).receive_messages("orders", receive_request=options).messages
assert (message.body, message.sender) == ("two coffees", "alice"), message
extension = LeaseExtension(lease_seconds=600)
lease = MessagesApi(two).extend_lease("orders", message.receipt, extension)
assert lease.receipt == message.receipt, lease

# Kill the second node. The lease is replicated, so the third node can accept the ack.
with open(os.path.join(directory, "node-2", "pid"), encoding="ascii") as pid:
    os.kill(int(pid.read()), signal.SIGKILL)
MessagesApi(three).ack_message("orders", message.receipt)

# Publish through the first node and receive through the third.
TopicsApi(three).put_topic("news")
sports = SubscriptionConfig(filter=SubscriptionFilter(routing_key="sports.#"))
SubscriptionsApi(one).put_subscription("news", "sports", subscription_config=sports)
news = SendRequest(messages=[OutgoingMessage(body="goal", routing_key="sports.football")])
published = TopicsApi(one).publish_messages("news", news)
assert published.results[0].matched_subscriptions == 1, published
received = SubscriptionsApi(three).receive_subscription_messages("news", "sports", receive_request=options)
(message,) = received.messages
assert message.body == "goal", message
SubscriptionsApi(one).ack_subscription_message("news", "sports", message.receipt)

# Receive a pushed message from an event stream.
MessagesApi(one).send_messages("orders", sent)
message = next(events(three, "orders"))
assert message.body == "two coffees", message

# Log out. This revokes the token on every node.
SessionsApi(one).delete_current_session()
try:
    UsersApi(three).get_current_user()
    raise SystemExit("the token is still valid")
except ApiException as error:
    assert error.data.code == "unauthenticated", error
