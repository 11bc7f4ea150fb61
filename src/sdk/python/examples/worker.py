"""Handles the messages in the queue `emails` until you press Ctrl-C."""

import tertulia


def send_email(message: tertulia.Message) -> None:
    address = message.json()["to"]
    if "@" not in address:
        raise tertulia.Reject("invalid address")
    print("emailed", address, flush=True)


if __name__ == "__main__":
    with tertulia.connect() as client:
        client.ensure_queue("emails")
        client.consume("emails", send_email, concurrency=8, standalone=True)
