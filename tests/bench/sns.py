#!/usr/bin/env python3
"""Measures the CPU time of publishing a 1 KiB message through the SNS API, on a local three-node cluster.

    tests/bench/sns.py BINARY [--rounds N] [--messages N] [--subscriptions N] [--clients N]

Compares topics with one subscription, with many, and with many filter policies of which each message matches one. Every
subscription has its own queue. A measurement lasts until all subscriptions have forwarded or filtered all messages.
Prints the medians, and their ratios to that of one subscription.

CPU time is the total for the three nodes and excludes the clients. Nobody receives from the queues.
"""

import argparse
import contextlib
import json
import statistics
import sys
import urllib.parse
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from costs import CLIENTS, MESSAGE_BYTES, cpu_seconds, running_cluster
from harness import exit_on_sigterm, run_concurrently, wait_until
from sqs import SqsJson


class Sns(SqsJson):
    service = "sns"

    def call(self, action, fields):
        form = urllib.parse.urlencode({"Action": action, "Version": "2010-03-31"} | fields)
        return self.post(form, {"content-type": "application/x-www-form-urlencoded"})


class Topic:
    """A topic whose subscription `n` delivers to the queue `qn`. With a `scope`, it matches only that queue's name."""

    def __init__(self, api, subscriptions, scope=None):
        self.name = f"{subscriptions}-{scope or 'unfiltered'}"
        self.arn = f"arn:aws:sns:us-east-1:000000000000:{self.name}"
        self.subscriptions = subscriptions
        self.copies = 1 if scope else subscriptions
        api.call("CreateTopic", {"Name": self.name})
        for n in range(subscriptions):
            fields = {"TopicArn": self.arn, "Protocol": "sqs", "Endpoint": f"arn:aws:sqs:us-east-1:000000000000:q{n}"}
            attributes = {"FilterPolicyScope": scope, "FilterPolicy": json.dumps({"to": [f"q{n}"]})} if scope else {}
            for index, (name, value) in enumerate(attributes.items(), 1):
                fields |= {f"Attributes.entry.{index}.key": name, f"Attributes.entry.{index}.value": value}
            api.call("Subscribe", fields)

    def publish(self, api, number):
        queue = f"q{number % self.subscriptions}"
        attribute = {"Name": "to", "Value.DataType": "String", "Value.StringValue": queue}
        fields = {"TopicArn": self.arn, "Message": json.dumps({"to": queue, "text": "x" * (MESSAGE_BYTES - 25)})}
        api.call("Publish", fields | {f"MessageAttributes.entry.1.{name}": value for name, value in attribute.items()})


def measure(cluster, key, topic, options):
    """Returns the CPU microseconds per publish."""
    with contextlib.ExitStack() as stack:
        nodes = (cluster.nodes[n % len(cluster.nodes)] for n in range(options.clients))
        apis = [
            Sns(stack.enter_context(contextlib.closing(node.client(retry_interval=0.1).connect())), key)
            for node in nodes
        ]
        admin = stack.enter_context(contextlib.closing(cluster.nodes[0].client("alice", retry_interval=0.1).connect()))

        def stats(path):
            return admin.expect(200, "GET", f"/v1/{path}")["stats"]

        def queued():
            return sum(stats(f"queues/q{n}")["ready"] for n in range(topic.subscriptions))

        expected = queued() + options.messages * topic.copies
        before = cpu_seconds(cluster)
        run_concurrently(
            len(apis), lambda n: [topic.publish(apis[n], number) for number in range(n, options.messages, len(apis))]
        )
        wait_until(
            "the topic is empty", lambda: stats(f"topics/{topic.name}")["messages"] == 0, timeout=600, interval=0.1
        )
        cost = (cpu_seconds(cluster) - before) * 1e6 / options.messages
        wait_until(
            lambda: f"the queues hold {expected} messages, not {queued()}", lambda: queued() == expected, interval=1
        )
        return cost


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--messages", type=int, default=400, help="publishes in each measurement")
    parser.add_argument("--subscriptions", type=int, default=100)
    parser.add_argument("--clients", type=int, default=CLIENTS, help="concurrent publishers")
    options = parser.parse_args()
    exit_on_sigterm()
    with running_cluster(options.binary) as cluster:
        node = cluster.nodes[0]
        key = node.admin.expect(201, "POST", "/v1/api-keys", {"name": "benchmark"})
        for n in range(options.subscriptions):
            node.admin.expect(201, "PUT", f"/v1/queues/q{n}", {})
        api = Sns(node.client(retry_interval=0.1), key)
        single = Topic(api, 1)
        topics = [
            single,
            *(Topic(api, options.subscriptions, scope) for scope in ("MessageAttributes", "MessageBody", None)),
        ]
        measure(cluster, key, single, options)
        # The copies of the last topic leave background work, so each topic finishes its rounds before the next one starts.
        costs = {}
        for topic in topics:
            costs[topic] = statistics.median(measure(cluster, key, topic, options) for _ in range(options.rounds))
            print(f"{topic.name}: {costs[topic]:.0f} µs per publish ({costs[topic] / costs[single]:.1f})", flush=True)


if __name__ == "__main__":
    main()
