"""Charges each order once, however often it is delivered, and publishes it to the topic `paid`."""

import sqlite3
import threading

import tertulia

ledger = sqlite3.connect("ledger.db", isolation_level=None, check_same_thread=False)
ledger_lock = threading.Lock()


def pay(message: tertulia.Message) -> None:
    order = message.json()
    if order["card"] == "stolen":
        raise tertulia.Reject("the card was reported stolen")
    with ledger_lock:
        # The uuid survives redeliveries and redrives, so the primary key prevents a second charge.
        charge = (message.uuid, order["id"], order["cents"])
        ledger.execute("INSERT OR IGNORE INTO charges VALUES (?, ?, ?)", charge)
    if order["card"] == "flaky" and message.failure_count == 0:
        raise TimeoutError("the bank charged the card, but its response was lost")
    # The order is acknowledged only after this call, so a crash cannot leave it unshipped.
    client.publish("paid", {"id": order["id"]}, dedup_id=f"paid-{order['id']}")


if __name__ == "__main__":
    with tertulia.connect() as client:
        client.consume("orders", pay, concurrency=32, standalone=True)
