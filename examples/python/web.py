"""A Flask application whose workers share one member: the local agent.

    grapevine agent --listen 127.0.0.1:8999 &    # gossip uses the next port, 9000
    gunicorn --workers 4 web:app    # also reads gunicorn.conf.py
    curl localhost:8000/hello
"""
import os

from flask import Flask

import grapevine


def or_exit(step, *arguments):
    """gunicorn replaces a worker that exits while it boots, but shuts down if one raises."""
    try:
        return step(*arguments)
    except grapevine.Error as error:
        raise SystemExit(error)


app = Flask(__name__)
node = or_exit(grapevine.attach)  # this also works before a fork, with --preload


def start_worker():
    """Starts answering calls. This runs in each worker, because threads don't survive a fork."""
    or_exit(node.serve, "role:web,cmd:hello", lambda call: {"worker": os.getpid()})


@app.get("/hello")
def hello():
    return node.act("role:web,cmd:hello")  # any worker on any host may answer


@app.get("/members")
def members():
    return [member.name for member in node.members(states=["alive"])]
