"""A Flask application whose workers share one member, the local agent, and can do without it.

    grapevine agent --listen 127.0.0.1:8999 &    # gossip uses the next port, 9000
    gunicorn --workers 4 web:app                 # also reads gunicorn.conf.py
    grapevine shared set flags/checkout new
    curl localhost:8000/checkout
    curl localhost:8000/prices/tea
    curl -X DELETE localhost:8000/prices/tea
    curl localhost:8000/hello

Or with uWSGI:

    uwsgi --http-socket localhost:8000 --master --workers 4 --enable-threads --module web:app
"""
import os
import sys
import threading
import time

from flask import Flask

import grapevine

app = Flask(__name__)
node = grapevine.attach(timeout=1, required=False)


def flag(name, default):
    try:
        return node.shared.get(f"flags/{name}", default)
    except grapevine.Error:  # this worker has never reached an agent that has the flags
        return default


flag("checkout", "old")  # from the first read on, a process has a copy of all flags


cache = {}


def price(item):
    slot = cache.setdefault(item, {})  # an invalidation during the query removes this slot
    if slot.get("expires", 0) < time.monotonic():  # during an outage, only this limits its age
        slot.update(price=query_database(item), expires=time.monotonic() + 60)
    return slot["price"]


def follow(invalidations):
    for message in invalidations:
        if isinstance(message, grapevine.Missed):
            cache.clear()
        else:
            cache.pop(str(message.value), None)


def start_worker():
    flag("checkout", "old")  # a forked worker keeps its own copy current from now on
    invalidations = node.topic("prices").subscribe()
    threading.Thread(target=follow, args=[invalidations], daemon=True).start()
    node.serve("role:web,cmd:hello", lambda call: {"worker": os.getpid()})


def query_database(item):
    return {"cents": len(item), "as_of": time.time()}


@app.get("/checkout")
def checkout():
    return {"design": flag("checkout", "old"), "worker": os.getpid()}


@app.get("/prices/<any(tea, coffee):item>")
def get_price(item):
    return price(item)


@app.delete("/prices/<item>")
def invalidate(item):
    node.topic("prices").publish(item, timeout=1)  # reaches every worker on every host
    return {}


@app.get("/hello")
def hello():
    return node.act("role:web,cmd:hello")  # any worker on any host may answer


@app.errorhandler(grapevine.Error)
def unavailable(error):
    return {"error": error.code}, 503


if "uwsgi" in sys.modules:
    import uwsgi

    if uwsgi.worker_id():  # with `lazy-apps`, the fork has already happened
        start_worker()
    else:
        uwsgi.post_fork_hook = start_worker
