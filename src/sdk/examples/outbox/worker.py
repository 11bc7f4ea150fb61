"""Ships each order once, however often its message is delivered."""

import os

import psycopg

import tertulia


def ship(message):
    # Leaving the block commits both rows, or neither after an exception.
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        inserted = db.execute(
            "insert into inbox (dedup_id) values (%s) on conflict do nothing", [message.dedup_id]
        )
        if inserted.rowcount:
            db.execute("insert into shipments (order_id) values (%s)", [message.json()["order_id"]])


if __name__ == "__main__":
    with tertulia.connect() as client:
        client.consume("orders", ship, concurrency=4, standalone=True)
