"""Makes the runner's requests with the Python package."""

import json
import os
import sys
import threading

import grapevine

node = grapevine.attach(sys.argv[1], timeout=int(sys.argv[2]))


def say(**fields):
    os.write(1, json.dumps(fields).encode() + b"\n")


def perform(do, name, pattern=None, **options):
    if do == "call":
        node.act(pattern, {"name": name}, **options)
    elif do == "publish":
        node.topic("news").publish(name, **options)
    elif do == "set":
        node.shared.set(f"keys/{name}", name, **options)
    elif do == "delete":
        node.shared.delete(f"keys/{name}", **options)
    elif do == "retire":
        node.retire(f"cmd:old,name:{name}", **options)
    elif do == "watch":
        for change, entry in node.shared.watch("keys/"):
            say(report=f"{change} {entry.key.removeprefix('keys/')}")
    elif do == "subscribe":
        for message in node.topic("news").subscribe():
            say(report="missed" if isinstance(message, grapevine.Missed) else message.value)


def answer(request):
    try:
        perform(**request)
        say(name=request["name"])
    except grapevine.Error as error:
        say(name=request["name"], code=error.code, not_run=error.not_run, message=str(error))


say(attached=True)
for line in sys.stdin:
    threading.Thread(target=answer, args=[json.loads(line)], daemon=True).start()
