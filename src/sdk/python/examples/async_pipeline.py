"""Sends 100 messages concurrently, handles them, and exits."""

import asyncio

import tertulia


async def main() -> None:
    remaining = set(range(100))
    done = asyncio.Event()

    async def handle(message: tertulia.AsyncMessage) -> None:
        remaining.discard(message.json())
        if not remaining:
            done.set()

    async with await tertulia.connect_async() as client:
        await client.ensure_queue("numbers")
        await asyncio.gather(*(client.send("numbers", number) for number in remaining))
        await client.consume("numbers", handle, concurrency=20, stop=done)
    print("handled 100 messages")


if __name__ == "__main__":
    asyncio.run(main())
