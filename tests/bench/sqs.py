#!/usr/bin/env python3
"""Compares the CPU time of a 1 KiB message through the SQS API and through /v1, on a local three-node cluster.

    tests/bench/sqs.py BINARY [--rounds N] [--requests N]

Each round fills and drains a queue through /v1, the JSON protocol and the Query protocol in turn, first with single
messages and then with batches of ten. Prints the medians, and the median ratio to /v1 in the same round.

CPU time is the total for the three nodes and excludes the clients. All three APIs are called with the same API key and
the same HTTP client. Signing is part of that client, because a slower SDK would leave the nodes fewer writes to combine.
"""

import argparse
import contextlib
import hashlib
import hmac
import json
import re
import statistics
import sys
import time
import urllib.parse
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from costs import CLIENTS, MESSAGE_BYTES, cpu_seconds, running_cluster
from harness import exit_on_sigterm, run_concurrently

BODY = "x" * MESSAGE_BYTES


class Native:
    name = "/v1"

    def __init__(self, client, key):
        self.client, self.key = client, key

    def call(self, method, path, body=None):
        headers = {"authorization": f"Bearer {self.key['secret']}"}
        return self.client.expect(range(200, 300), method, f"/v1/queues/q/{path}", body, headers)

    def send(self, count):
        self.call("POST", "messages", {"messages": [{"body": BODY}] * count})

    def receive(self, count):
        return [message["receipt"] for message in self.call("POST", "leases", {"max_messages": count})["messages"]]

    def delete(self, receipts):
        if len(receipts) == 1:
            self.call("DELETE", f"leases/{receipts[0]}")
        else:
            self.call("POST", "settlements", {"ack": receipts})


class SqsJson:
    name = "SQS, JSON"
    service = "sqs"

    def __init__(self, client, key):
        self.client, self.key = client, key

    def sign(self, body, headers):
        """Returns the headers of a request with Signature Version 4."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = dict(sorted(({"host": f"localhost:{self.client.port}", "x-amz-date": now} | headers).items()))
        names, scope = ";".join(headers), f"{now[:8]}/us-east-1/{self.service}/aws4_request"
        lines = ["POST", "/", "", *map(":".join, headers.items()), "", names, hashlib.sha256(body.encode()).hexdigest()]
        digest = hashlib.sha256("\n".join(lines).encode()).hexdigest()
        signature = f"AWS4{self.key['secret_access_key']}".encode()
        for part in *scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n{digest}":
            signature = hmac.digest(signature, part.encode(), "sha256")
        headers["authorization"] = (
            f"AWS4-HMAC-SHA256 Credential={self.key['access_key_id']}/{scope}, "
            f"SignedHeaders={names}, Signature={signature.hex()}"
        )
        return headers

    def post(self, body, headers):
        return self.client.expect(200, "POST", "/", body, self.sign(body, headers))

    def call(self, action, **fields):
        headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": f"AmazonSQS.{action}"}
        return self.post(json.dumps({"QueueUrl": "q"} | fields), headers)

    def call_for_each(self, action, field, values):
        if len(values) == 1:
            self.call(action, **{field: values[0]})
        else:
            self.call(f"{action}Batch", Entries=[{"Id": str(n), field: value} for n, value in enumerate(values)])

    def send(self, count):
        self.call_for_each("SendMessage", "MessageBody", [BODY] * count)

    def receive(self, count):
        return [
            message["ReceiptHandle"]
            for message in self.call("ReceiveMessage", MaxNumberOfMessages=count).get("Messages", [])
        ]

    def delete(self, receipts):
        self.call_for_each("DeleteMessage", "ReceiptHandle", receipts)


class SqsQuery(SqsJson):
    name = "SQS, Query"

    def call(self, action, Entries=(), **fields):
        fields |= {
            f"{action}RequestEntry.{n}.{name}": value
            for n, entry in enumerate(Entries, 1)
            for name, value in entry.items()
        }
        form = urllib.parse.urlencode({"Action": action, "Version": "2012-11-05", "QueueUrl": "q"} | fields)
        return self.post(form, {"content-type": "application/x-www-form-urlencoded"})

    def receive(self, count):
        return re.findall("<ReceiptHandle>(.*?)<", self.call("ReceiveMessage", MaxNumberOfMessages=count))


def measure(cluster, key, api_class, batch, requests):
    """Returns the CPU microseconds per message for sending, and for receiving and deleting."""
    per_client = requests // CLIENTS

    def send(api):
        for _ in range(per_client):
            api.send(batch)
        return per_client * batch

    def drain(api):
        count = 0
        while receipts := api.receive(batch):
            api.delete(receipts)
            count += len(receipts)
        return count

    def cost(work):
        before = cpu_seconds(cluster)
        count = sum(run_concurrently(CLIENTS, lambda n: work(api_class(clients[n], key))))
        assert count == CLIENTS * per_client * batch, f"{work.__name__} handled {count} messages"
        return (cpu_seconds(cluster) - before) * 1e6 / count

    with contextlib.ExitStack() as stack:
        nodes = (cluster.nodes[n % len(cluster.nodes)] for n in range(CLIENTS))
        clients = [stack.enter_context(contextlib.closing(node.client(retry_interval=0.1).connect())) for node in nodes]
        return {"send": cost(send), "receive and delete": cost(drain)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--requests", type=int, default=1_600, help="send requests in each measurement")
    options = parser.parse_args()
    exit_on_sigterm()
    apis = Native, SqsJson, SqsQuery
    with running_cluster(options.binary) as cluster:
        key = cluster.nodes[0].admin.expect(201, "POST", "/v1/api-keys", {"name": "benchmark"})
        measure(cluster, key, Native, 1, options.requests)
        for batch in 1, 10:
            rounds = [
                {api: measure(cluster, key, api, batch, options.requests) for api in apis}
                for _ in range(options.rounds)
            ]
            for step in rounds[0][Native]:
                results = (
                    f"{api.name} {statistics.median(run[api][step] for run in rounds):.0f} µs "
                    f"({statistics.median(run[api][step] / run[Native][step] for run in rounds):.2f})"
                    for api in apis
                )
                print(f"{step}, {batch} per request: " + "; ".join(results), flush=True)


if __name__ == "__main__":
    main()
