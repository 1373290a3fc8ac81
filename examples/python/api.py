"""A FastAPI application whose workers share one member and keep their caches consistent.

    grapevine agent --listen 127.0.0.1:8999 &    # gossip uses the next port, 9000
    uvicorn --workers 4 api:app
    curl localhost:8000/prices/tea
    curl localhost:8000/caches
    curl -X DELETE localhost:8000/prices/tea
"""
import asyncio
import contextlib
import os
import time

from fastapi import FastAPI, Request

import grapevine

# Each worker has its own cache. It holds tasks, so that concurrent calls share one query.
cache: dict[str, tuple[asyncio.Task[int], float]] = {}
CACHE_SIZE = 10_000
# In seconds. During an outage, only this limits how stale a price gets.
MAX_AGE = 60


async def query_database(item: str) -> int:
    await asyncio.sleep(2 if item == "coffee" else 0.05)
    return len(item)


async def price(call: grapevine.Call) -> dict[str, int]:
    item = call.message["item"]
    if not isinstance(item, str):
        raise grapevine.Error("invalid_item", "the item must be a string")
    query, expires = cache.get(item, (None, 0))
    has_failed = query and query.done() and query.exception()
    if not query or has_failed or expires < time.monotonic():
        query = asyncio.create_task(query_database(item))
        cache[item] = query, time.monotonic() + MAX_AGE
    if len(cache) > CACHE_SIZE:
        del cache[next(iter(cache))]  # the oldest
    # A handler is canceled at its deadline, but other calls still need the query.
    return {"price": await asyncio.shield(query)}


async def follow(invalidations: grapevine.Messages) -> None:
    async for message in invalidations:
        if isinstance(message, grapevine.Message) and isinstance(message.value, str):
            cache.pop(message.value, None)
        else:
            # We can't tell what has changed, for example because the agent is down.
            cache.clear()


async def describe_cache(call: grapevine.Call) -> dict[str, object]:
    return {"worker": os.getpid(), "items": sorted(cache)}


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI):
    # On SIGTERM, exiting this block waits for the handlers to finish their pending calls.
    async with grapevine.attach(required=False) as node:
        follower = asyncio.create_task(follow(node.topic("prices").subscribe()))
        node.serve("role:shop,cmd:price", price)
        node.serve("role:shop,cmd:cache", describe_cache)
        yield {"node": node}
        follower.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/prices/{item}")
async def get_price(item: str, request: Request):
    """Any worker on any host may answer."""
    return await request.state.node.act_async("role:shop,cmd:price", {"item": item})


@app.delete("/prices/{item}")
async def invalidate(item: str, request: Request):
    """Every worker on every host drops the item."""
    await request.state.node.topic("prices").publish_async(item)


@app.get("/caches")
async def caches(request: Request):
    answers = await request.state.node.act_all_async("role:shop,cmd:cache", timeout=5)
    results = [answer.result for answer in answers if not answer.error]
    return {result["worker"]: result["items"] for result in results}
