"""A FastAPI application whose workers share one member and keep their caches consistent.

    grapevine agent --listen 127.0.0.1:10201 --control ./control &
    GRAPEVINE_CONTROL=./control uvicorn --workers 4 api:app
    curl localhost:8000/prices/tea
    curl localhost:8000/caches
    curl -X DELETE localhost:8000/prices/tea
"""
import asyncio
import contextlib
import os

from fastapi import FastAPI, Request

import grapevine

# Each worker has its own cache. It holds tasks, so that concurrent calls share one query.
cache: dict[str, asyncio.Task[int]] = {}


async def query_database(item: str) -> int:
    await asyncio.sleep(2 if item == "coffee" else 0.05)
    return len(item)


async def price(call: grapevine.Call) -> dict[str, int]:
    item = call.message["item"]
    if item not in cache:
        cache[item] = asyncio.create_task(query_database(item))
    # A handler is canceled at its deadline, but other calls still need the query.
    return {"price": await asyncio.shield(cache[item])}


async def forget(call: grapevine.Call) -> None:
    cache.pop(call.message["item"], None)


async def describe_cache(call: grapevine.Call) -> dict[str, object]:
    return {"worker": os.getpid(), "items": sorted(cache)}


@contextlib.asynccontextmanager
async def lifespan(app: FastAPI):
    # On SIGTERM, exiting this block waits for the handlers to finish their pending calls.
    async with grapevine.attach() as node:
        node.serve("role:shop,cmd:price", price)
        node.serve("role:shop,cmd:forget", forget)
        node.serve("role:shop,cmd:cache", describe_cache)
        yield {"node": node}


app = FastAPI(lifespan=lifespan)


@app.get("/prices/{item}")
async def get_price(item: str, request: Request):
    """Any worker on any host may answer."""
    return await request.state.node.act_async("role:shop,cmd:price", {"item": item})


@app.delete("/prices/{item}")
async def invalidate(item: str, request: Request):
    """Every worker on every host drops the item."""
    workers = await request.state.node.tell_all_async("role:shop,cmd:forget", {"item": item})
    return {"workers": workers}


@app.get("/caches")
async def caches(request: Request):
    answers = await request.state.node.act_all_async("role:shop,cmd:cache", timeout=5)
    results = [answer.result for answer in answers if not answer.error]
    return {result["worker"]: result["items"] for result in results}
