"""A web server that sends messages, and handles them in the same process."""

import asyncio
import signal
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

import tertulia

prepared = {}


async def prepare(message: tertulia.AsyncMessage):
    await asyncio.sleep(0.1)
    prepared[message.uuid] = message.json()["item"]


async def work(client):
    try:
        await client.consume("kitchen", prepare, concurrency=8)
    except Exception:
        signal.raise_signal(signal.SIGTERM)  # Do not keep serving without a worker.
        raise


@asynccontextmanager
async def lifespan(app):
    async with await tertulia.connect_async() as client:
        await client.ensure_queue("kitchen")
        worker = asyncio.create_task(work(client))
        yield {"tertulia": client}
    await worker


app = FastAPI(lifespan=lifespan)


@app.post("/orders/{item}")
async def place_order(item: str, request: Request):
    sent = await request.state.tertulia.send_message("kitchen", {"item": item}, idempotent=True)
    return {"uuid": sent.uuid}


@app.get("/orders")
async def list_prepared():
    return prepared
