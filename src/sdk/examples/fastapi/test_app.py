import asyncio
import time

from app import app, prepare, prepared
from fastapi.testclient import TestClient

import tertulia


def test_handler_prepares_the_item():
    message = tertulia.AsyncMessage({"item": "tea"})
    asyncio.run(prepare(message))
    assert prepared[message.uuid] == "tea"


def test_order_is_prepared(tertulia_broker):
    with TestClient(app) as web:
        uuid = web.post("/orders/coffee").json()["uuid"]
        deadline = time.monotonic() + 60
        while web.get("/orders").json().get(uuid) != "coffee":
            assert time.monotonic() < deadline
            time.sleep(0.05)
