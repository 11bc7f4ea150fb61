"""Places an order: `python checkout.py CUSTOMER ITEM`."""

import json
import os
import sys

import psycopg


def place_order(db, customer, item):
    with db.transaction():
        [order_id] = db.execute(
            "insert into orders (customer, item) values (%s, %s) returning id", [customer, item]
        ).fetchone()

        body = json.dumps({"order_id": order_id, "item": item})
        db.execute("insert into outbox (group_id, body) values (%s, %s)", [customer, body])


if __name__ == "__main__":
    with psycopg.connect(os.environ["DATABASE_URL"], autocommit=True) as db:
        place_order(db, *sys.argv[1:])
