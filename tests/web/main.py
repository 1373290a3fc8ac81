"""Runs the guides' recipes on real web servers while their agent fails. Start it with .ci/web."""

import argparse
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GRAPEVINE = os.environ["GRAPEVINE"]
RECIPES = {"python": "examples/python/web.py", "node": "examples/node/shop.js"}
WORKERS = 2
SLOWEST = 2
PATIENCE = 30

processes = []


class Server:
    """A web server under steady requests for the page that reads a flag."""

    def __init__(self, name, command):
        self.name = name
        self.port = free_port(socket.SOCK_STREAM)
        words = [str(word).replace("PORT", str(self.port)) for word in command]
        self.process = start(words, cwd=ROOT / "examples/python")
        self.problems = []
        self.times = []
        # The flag that each worker has shown last.
        self.designs = {}
        self.replaced = set()

    def ask(self, path, method="GET"):
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", method=method)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=PATIENCE) as response:
            return json.load(response)

    def is_up(self):
        with contextlib.suppress(OSError):
            return self.ask("/checkout")

    def load(self, done):
        while not done.wait(0.02):
            began = time.monotonic()
            try:
                page = self.ask("/checkout")
            except Exception as error:
                self.problems.append(repr(error))
                continue
            self.times.append(time.monotonic() - began)
            design = 0 if page["design"] == "old" else page["design"]
            if design < self.designs.get(page["worker"], 0):
                self.problems.append(f"the flag has gone back: {page}")
            self.designs = {**self.designs, page["worker"]: design}

    def shown(self):
        return [design for worker, design in self.designs.items() if worker not in self.replaced]

    def replace_workers(self):
        pid = self.process.pid
        old = set(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))
        self.replaced |= old
        # uWSGI takes up to a second to replace a worker, so the other one serves meanwhile.
        for target in old if self.name.startswith("uwsgi") else [pid]:
            os.kill(target, signal.SIGHUP)
            until(f"{self.name} has a new worker", self.shown)
        until("the old ones exit", lambda: not any(Path(f"/proc/{it}").exists() for it in old))

    def has_no_price_from_before(self, moment):
        return all(self.ask("/prices/tea")["as_of"] > moment for _ in range(10))


def start_servers():
    gunicorn = [sys.executable, "-m", "gunicorn", "--log-level=warning", f"--workers={WORKERS}"]
    gunicorn += ["--bind=127.0.0.1:PORT", "web:app"]
    uwsgi = [*os.environ.get("UWSGI", "uwsgi_python3").split(), "--http-socket=127.0.0.1:PORT"]
    uwsgi += ["--master", f"--workers={WORKERS}", "--disable-logging"]
    uwsgi += [f"--pythonpath={sysconfig.get_path('purelib')}", "--module=web:app"]
    # Otherwise uWSGI waits for two seconds before it replaces the second worker.
    uwsgi += ["--forkbomb-delay=0"]
    express = ["node", ROOT / "tests/web/supervisor.js", ROOT / RECIPES["node"], "PORT"]
    return [
        Server("gunicorn", gunicorn),
        Server("gunicorn --preload", [*gunicorn, "--preload"]),
        Server("uwsgi", [*uwsgi, "--enable-threads"]),
        Server("uwsgi --lazy-apps", [*uwsgi, "--enable-threads", "--lazy-apps"]),
        Server("uwsgi without threads", uwsgi),
        Server("express", express),
    ]


def play(servers, folder, seconds):
    seed = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"
    quiet = {"stdout": subprocess.DEVNULL}
    peer = start([GRAPEVINE, "agent", f"--bind={seed}", f"--control={folder}/peer"], **quiet)
    own = f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}"

    def start_agent():
        return start([GRAPEVINE, "agent", f"--bind={own}", f"--seed={seed}"], **quiet)

    def expect_recovery(design):
        command = ["shared", "set", "flags/checkout", str(design), f"--control={folder}/peer"]
        subprocess.run([GRAPEVINE, "wait-joined"], check=True, **quiet)
        subprocess.run([GRAPEVINE, *command], check=True, **quiet)
        for server in servers:
            until(f"{server.name} shows the new flag", lambda: design in server.shown())
        for server in servers:
            server.has_no_price_from_before(0)
            moment = time.time()
            server.ask("/prices/tea", "DELETE")
            until("the price is invalidated", lambda: server.has_no_price_from_before(moment))

    def endure(outage):
        print(f"the agent is {outage}", flush=True)
        moment = time.time()
        for server in servers:
            until(f"{server.name} is told", lambda: server.has_no_price_from_before(moment))
        time.sleep(max(moment + seconds / 2 - time.time(), 0))
        for server in servers:
            server.replace_workers()
            assert "--preload" not in server.name or 0 not in server.shown(), "the copy is lost"
        time.sleep(max(moment + seconds - time.time(), 0))

    agent = start_agent()
    expect_recovery(1)
    agent.kill()
    endure("killed")
    agent = start_agent()
    expect_recovery(2)
    agent.send_signal(signal.SIGSTOP)
    endure("frozen")
    agent.send_signal(signal.SIGCONT)
    expect_recovery(3)
    peer.send_signal(signal.SIGSTOP)
    agent.kill()
    agent.wait()
    start_agent()
    endure("restarted without its peers")
    peer.send_signal(signal.SIGCONT)
    expect_recovery(4)


def check_commands(folder, kind):
    """Each request runs exactly once, although its worker has a subscription and starts commands."""
    orders = Path(folder, f"orders-{kind}")
    command = ["env", f"ORDERS={orders}", sys.executable, "-m", "gunicorn", "--log-level=warning"]
    command += [f"--worker-class={kind}", "--threads=8", f"--pythonpath={ROOT}/tests/web"]
    server = Server(kind, [*command, "--bind=127.0.0.1:PORT", "orders:app"])
    until(f"{kind} starts", server.is_up)
    paths = [f"/orders/{number}" if number % 5 else "/command" for number in range(400)]
    with ThreadPoolExecutor(6) as clients:
        responses = [clients.submit(server.ask, path, "POST") for path in paths]
    ran = sorted(map(int, orders.read_text().split()))
    placed = [number for number in range(400) if number % 5]
    assert ran == placed, f"{kind}: {len(placed)} orders ran {len(ran)} times"
    assert all(response.result() == {} for response in responses)


def check_guides():
    for language, example in RECIPES.items():
        guide = (ROOT / f"bindings/{language}/README.md").read_text("utf-8")
        code = "".join((ROOT / example).read_text("utf-8").split())
        for title in "Feature flags", "Cache invalidation":
            recipe = re.search(f"### {title}\n.*?```\\w+\n(.*?)```", guide, re.DOTALL)[1]
            assert "".join(recipe.split()) in code, f"`{title}` differs from {example}"


def start(command, **options):
    processes.append(subprocess.Popen(command, start_new_session=True, **options))
    return processes[-1]


def free_port(kind):
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def until(what, condition):
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, f"not within {PATIENCE} s: {what}"
        time.sleep(0.05)


def run(folder, seconds):
    os.symlink(ROOT / "bindings/node", f"{folder}/grapevine-cluster")
    os.environ["NODE_PATH"] = f"{folder}:{ROOT}/tests/seneca/node_modules"
    os.environ["GRAPEVINE_CONTROL"] = f"{folder}/control"
    done = threading.Event()
    # They start before their agent does.
    servers = start_servers()
    for server in servers:
        until(f"{server.name} starts", server.is_up)
    loads = [threading.Thread(target=it.load, args=[done], daemon=True) for it in servers]
    for load in loads:
        load.start()
    play(servers, folder, seconds)
    done.set()
    for load in loads:
        load.join()
    for kind in "gevent", "gthread":
        check_commands(folder, kind)
    for it in servers:
        summary = f"{len(it.times)} requests, {len(it.problems)} problems"
        print(f"{it.name}: {summary}, the slowest took {max(it.times):.2f} s", *it.problems[:3])
    return all(not it.problems and max(it.times) <= SLOWEST for it in servers)


def main():
    parser = argparse.ArgumentParser(prog=".ci/web", description=__doc__)
    parser.add_argument("--seconds", type=float, default=4, help="the length of each outage")
    seconds = parser.parse_args().seconds
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    check_guides()
    with tempfile.TemporaryDirectory() as folder:
        try:
            sys.exit(0 if run(folder, seconds) else "a request has failed, or was too slow")
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


main()
