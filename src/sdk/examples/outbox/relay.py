"""Moves messages from the table `outbox` to the queue `orders`. Run it under a supervisor."""

import os
import time

import psycopg

import tertulia

# Any number that the application does not use for another advisory lock.
RELAY_LOCK = 7420
IDLE_SECONDS = 0.2


def relay_batch(db, client):
    """Sends the oldest messages, and returns how many were stored."""
    with db.transaction():
        # Only one relay sends at a time, so that the messages stay in order.
        db.execute("select pg_advisory_xact_lock(%s)", [RELAY_LOCK])
        rows = db.execute(
            "select id, dedup_id, group_id, body::text from outbox"
            " where error is null order by id limit 100"
        ).fetchall()

        messages = [
            tertulia.OutgoingMessage(body, dedup_id=dedup_id, group=group)
            for _, dedup_id, group, body in rows
        ]
        try:
            results = client.send_batch("orders", messages)
        except tertulia.TertuliaError as error:
            print("cannot send all messages:", error)
            results = error.results

        # An invalid message would fail forever. After any other error, the row gets another try.
        sent = []
        for (row_id, *_), result in zip(rows, results, strict=True):
            if isinstance(result, tertulia.SendResult):
                sent.append(row_id)
            elif isinstance(result, tertulia.InvalidRequest):
                db.execute("update outbox set error = %s where id = %s", [str(result), row_id])

        db.execute("delete from outbox where id = any(%s)", [sent])
    return len(sent)


def main():
    database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
    with database as db, tertulia.connect() as client:
        # A relay that freezes loses its lock. This must exceed the client's timeout.
        db.execute("set idle_in_transaction_session_timeout = '60s'")
        client.ensure_queue("orders", ordering="group", dedup_window_seconds=3600)

        while True:
            if not relay_batch(db, client):
                time.sleep(IDLE_SECONDS)


if __name__ == "__main__":
    main()
