"""SNS and policies on the data of version 0.2.0, whose nodes would not enforce them."""

import json
from datetime import datetime, timezone

import pytest
from botocore.exceptions import ClientError

import test_golden

from .helpers import REGION, boto_client, queue_arn
from .test_replays import SNS_SERVICE, allow

TOPIC = f"arn:aws:sns:{REGION}:000000000000:native"


def test_sns_and_policies_need_the_upgrade_but_sts_does_not(sandbox, monkeypatch):
    expected = test_golden.unpack(sandbox, "0.2.0", "single")
    node = sandbox.node(**expected["settings"])
    test_golden.start(sandbox, [node], expected)
    monkeypatch.setattr("botocore.auth.get_current_datetime", lambda: datetime.fromtimestamp(expected["killed_at"], timezone.utc))
    admin = node.bearer(expected["admin_session"])
    key = admin.expect(201, "POST", "/v1/api-keys", {"name": "aws"})
    sns, sqs, sts = (boto_client(node, key, f"http://127.0.0.1:{node.port}", service=it) for it in ("sns", "sqs", "sts"))
    assert sts.get_caller_identity()["Account"] == "000000000000"
    admin.expect(201, "PUT", "/v1/topics/native", {})
    url = sqs.create_queue(QueueName="inbox")["QueueUrl"]
    policy = {"Policy": json.dumps({"Statement": [allow(SNS_SERVICE, queue_arn(url), "ArnEquals", TOPIC)]})}
    redrive = {"RedriveAllowPolicy": '{"redrivePermission":"denyAll"}'}
    calls = [
        lambda: sqs.set_queue_attributes(QueueUrl=url, Attributes=policy),
        lambda: sqs.set_queue_attributes(QueueUrl=url, Attributes=redrive),
        lambda: sqs.create_queue(QueueName="guarded", Attributes=redrive),
        lambda: sns.create_topic(Name="announcements"),
        lambda: sns.tag_resource(ResourceArn=TOPIC, Tags=[{"Key": "team", "Value": "shop"}]),
        lambda: sns.subscribe(TopicArn=TOPIC, Protocol="sqs", Endpoint=queue_arn(url)),
        lambda: sns.publish(TopicArn=TOPIC, Subject="greeting", Message="hello"),
    ]
    for call in calls:
        with pytest.raises(ClientError, match="tertulia cluster upgrade") as caught:
            call()
        assert caught.value.response["ResponseMetadata"]["HTTPStatusCode"] == 400
    for setting in {"filter_policy": '{"color":["red"]}'}, {"envelope": True}:
        problem = admin.expect(422, "PUT", "/v1/topics/native/subscriptions/link", {"deliver_to": "inbox"} | setting)
        assert "tertulia cluster upgrade" in problem["detail"]
    for path in "queues/guarded", "topics/announcements":
        admin.expect(404, "GET", f"/v1/{path}")
    assert admin.expect(200, "GET", "/v1/topics/native/subscriptions")["items"] == []
    assert not sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[*policy, *redrive]).get("Attributes")

    admin.expect(200, "POST", "/v1/cluster/upgrade")
    for call in calls:
        call()
    [message] = sqs.receive_message(QueueUrl=url, WaitTimeSeconds=20)["Messages"]
    assert json.loads(message["Body"]).items() >= {"Subject": "greeting", "Message": "hello"}.items()
