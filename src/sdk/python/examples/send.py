"""Creates the queue `emails` and sends three messages to it."""

import tertulia

with tertulia.connect() as client:
    client.ensure_queue("emails")
    for address in ("ana@example.com", "luis@example.com", "not an address"):
        print("sent", client.send("emails", {"to": address}, idempotent=True))
