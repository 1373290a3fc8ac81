"""Makes the runner's requests with the CLI, one command for each."""

import json
import os
import subprocess
import sys
import threading


def say(**fields):
    os.write(1, json.dumps(fields).encode() + b"\n")


def command(do, name, pattern=None, timeout=None, idempotent=False, wait=False):
    words = {
        "call": ["act", pattern, json.dumps({"name": name})],
        "publish": ["publish", "news", name],
        "set": ["shared", "set", f"keys/{name}", name],
        "delete": ["shared", "delete", f"keys/{name}"],
        "retire": ["retire", f"cmd:old,name:{name}"],
        "watch": ["shared", "watch", "keys/"],
        "subscribe": ["subscribe", "news"],
    }[do]
    if timeout is not None:
        words.append(f"--timeout={timeout}s")
    if idempotent:
        words.append("--idempotent")
    if do in ("set", "delete") and not wait:
        words.append("--no-wait")
    return [os.environ["GRAPEVINE"], *words, "--json", "--control", sys.argv[1]]


def answer(request):
    error = None
    with subprocess.Popen(command(**request), stdout=subprocess.PIPE) as process:
        for form in map(json.loads, process.stdout):
            error = form.get("error")
            if "change" in form:
                say(report=f"{form['change']} {form['key'].removeprefix('keys/')}")
            elif form.get("event") in ("message", "missed"):
                say(report=form.get("value", "missed"))
    if process.returncode == 0:
        say(name=request["name"])
    else:
        without_json = {"code": "no_code", "message": f"exit status {process.returncode}"}
        say(name=request["name"], **{"not_run": False, **(error or without_json)})


say(attached=True)
for line in sys.stdin:
    threading.Thread(target=answer, args=[json.loads(line)], daemon=True).start()
