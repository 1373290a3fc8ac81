#!/usr/bin/env python3
"""Compares Grapevine with etcd, Consul and NATS, and prints tables for BENCHMARKS.md.

    lab/benches/servers.py [settings | topics] PATH_TO_GRAPEVINE

It needs an otherwise idle Linux machine with `etcd`, `consul` and `nats-server` on PATH, and
$TMPDIR on a real disk. The clusters run in a new network namespace.
"""

import base64
import contextlib
import http.client
import json
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter as now

KEYS = 1_000
FAILURES = (OSError, http.client.HTTPException)


def value(number):
    return f"{number:0100}"


def b64(text):
    return base64.b64encode(text.encode()).decode()


def retry(action, seconds=60):
    """Repeat the action until it returns something true."""
    end = now() + seconds
    while now() < end:
        with contextlib.suppress(*FAILURES):
            if result := action():
                return result
        time.sleep(0.005)
    raise TimeoutError("no success in time")


def timed(action, *args):
    start = now()
    action(*args)
    return now() - start


def number(x):
    return f"{x:,.0f}" if x >= 100 else f"{x:.3g}"


def spread(seconds):
    """The median and the 99th percentile, in milliseconds."""
    ordered = sorted(seconds)
    return " / ".join(number(ordered[int(len(ordered) * part)] * 1e3) for part in (0.5, 0.99))


class Lines:
    def __init__(self, address, timeout=30):
        self.socket = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
        self.socket.settimeout(timeout)
        self.socket.connect(address)
        self.file = self.socket.makefile("rb")

    def ask(self, text):
        self.socket.sendall(text.encode())
        return self.file.readline()

    def do(self, what, **fields):
        reply = json.loads(self.ask(json.dumps({"do": what, **fields}) + "\n") or "{}")
        if "ok" not in reply:
            raise OSError(reply)
        return reply


def fetch(connection, method, path, body=None):
    connection.request(method, path, body and body.encode())
    response = connection.getresponse()
    if response.status != 200:
        raise OSError(response.read())
    return response


class Cluster:
    def __init__(self, size):
        self.members = range(size)
        self.last = size - 1
        self.folder = tempfile.mkdtemp()
        self.processes = {}

    def __enter__(self):
        self.start(self.members)
        return self

    def __exit__(self, *_):
        self.kill(list(self.processes))
        shutil.rmtree(self.folder)

    def start(self, members):
        silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
        for n in members:
            command = [self.program, *self.arguments(n)]
            self.processes[n] = subprocess.Popen(command, cwd=self.folder, **silent)

    def kill(self, members):
        for n in members:
            self.processes[n].kill()
        for n in members:
            self.processes.pop(n).wait()

    def cpu(self):
        """The mean CPU seconds of a member."""
        clocks = [~process.pid << 3 | 2 for process in self.processes.values()]
        return statistics.mean(map(time.clock_gettime, clocks))

    def proc(self, name, field):
        """The mean of a field in the members' files in /proc."""
        values = []
        for process in self.processes.values():
            with open(f"/proc/{process.pid}/{name}") as file:
                values += [int(line.split()[1]) for line in file if line.startswith(field)]
        return statistics.mean(values)


class Grapevine(Cluster):
    program = os.path.abspath(sys.argv[-1])

    def control(self, n):
        return f"{self.folder}/control{n}"

    def arguments(self, n):
        seeds = [f"--seed=127.0.0.1:{9000 + seed}" for seed in range(3)]
        options = f"--name=m{n} --bind=127.0.0.1:{9000 + n} --data-dir={self.folder}/m{n}"
        return ["agent", *options.split(), f"--control={self.control(n)}", *seeds]

    def connect(self, n, timeout=30):
        return Lines(self.control(n), timeout)

    def put(self, client, key, text):
        return client.do("shared_set", key=key, value=text, wait=True)

    def get(self, client, key):
        return client.do("shared_get", key=key)["value"]

    def watch(self, client, key):
        client.do("shared_watch", prefix=key)
        return (event["value"] for event in map(json.loads, client.file) if "value" in event)

    def publish(self, client, text):
        return client.do("publish", topic="t", value=text)

    def subscribe(self, client):
        client.do("subscribe", topic="t")
        return (json.loads(line).get("value", 0) for line in client.file)


class RaisedLimits(Grapevine):
    """A member may publish sixteen times as much as by default."""

    def arguments(self, n):
        return [*super().arguments(n), f"--limits-keys={2**20}", f"--send-budget={2**24}"]


class Http(Cluster):
    def connect(self, n, timeout=30):
        return http.client.HTTPConnection("127.0.0.1", self.port + n, timeout)


class Etcd(Http):
    program = "etcd"
    port = 2300

    def arguments(self, n):
        client = f"http://127.0.0.1:{self.port + n}"
        peer = f"http://127.0.0.1:{2400 + n}"
        peers = ",".join(f"m{m}=http://127.0.0.1:{2400 + m}" for m in self.members)
        return f"""--name=m{n} --data-dir=m{n} --initial-cluster={peers}
            --listen-client-urls={client} --advertise-client-urls={client}
            --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}""".split()

    def put(self, client, key, text):
        body = json.dumps({"key": b64(key), "value": b64(text)})
        return fetch(client, "POST", "/v3/kv/put", body).read()

    def read_request(self, key):
        return "POST", "/v3/kv/range", json.dumps({"key": b64(key), "serializable": True})

    def get(self, client, key):
        found = json.load(fetch(client, *self.read_request(key))).get("kvs")
        return found and base64.b64decode(found[0]["value"]).decode()

    def watch(self, client, key):
        body = json.dumps({"create_request": {"key": b64(key)}})
        for line in fetch(client, "POST", "/v3/watch", body):
            for event in json.loads(line).get("result", {}).get("events", []):
                yield base64.b64decode(event["kv"]["value"])


class Consul(Http):
    program = "consul"
    port = 8500

    def arguments(self, n):
        options = f"""agent -server -node=m{n} -data-dir=m{n} -bootstrap-expect={len(self.members)}
            -bind=127.0.0.1 -http-port={self.port + n} -server-port={8300 + n} -dns-port=-1
            -serf-lan-port={8400 + n} -serf-wan-port=-1 -retry-join=127.0.0.1:8400
            -retry-interval=200ms -hcl=disable_update_check=true"""
        # The default of 5 is for small machines, and makes elections five times slower.
        return [*options.split(), "-hcl=performance { raft_multiplier = 1 }"]

    def put(self, client, key, text):
        return fetch(client, "PUT", f"/v1/kv/{key}", text).read()

    def read_request(self, key):
        return "GET", f"/v1/kv/{key}?raw&stale", None

    def get(self, client, key):
        return fetch(client, *self.read_request(key)).read().decode()

    def watch(self, client, key):
        index = 0
        while self.processes:
            # Without `stale`, the leader answers. Followers learn of a commit up to 100 ms later.
            response = fetch(client, "GET", f"/v1/kv/{key}?raw&index={index}")
            index = response.headers["X-Consul-Index"]
            yield response.read()


class Nats(Cluster):
    program = "nats-server"

    def arguments(self, n):
        return f"""--addr=127.0.0.1 --port={4200 + n} --cluster_name=c
            --cluster=nats://127.0.0.1:{4300 + n} --routes=nats://127.0.0.1:4300""".split()

    def connect(self, n):
        client = Lines(("127.0.0.1", 4200 + n))
        client.file.readline()
        client.ask('CONNECT {"verbose": true}\r\n')
        return client

    def publish(self, client, text):
        if client.ask(f"PUB t {len(text)}\r\n{text}\r\n").startswith(b"PING"):
            client.ask("PONG\r\n")

    def subscribe(self, client):
        client.ask("SUB t 1\r\n")
        return (line for line in client.file if line.startswith(b"0"))


class Stream:
    """Sends numbered values, and notes when they arrive at another member."""

    def __init__(self, send, arrivals):
        self.send = send
        self.count = 0
        self.arrived = {}
        threading.Thread(target=self._read, args=[arrivals], daemon=True).start()
        retry(self._is_getting_through)

    def _is_getting_through(self):
        self._next()
        time.sleep(0.4)
        return self.count in self.arrived

    def _read(self, arrivals):
        with contextlib.suppress(*FAILURES):
            for text in arrivals:
                self.arrived[int(text)] = now()

    def _next(self):
        self.count += 1
        self.send(value(self.count))

    def run(self, rate, seconds, most=10**6):
        """Returns the delays, how long each send took, and the time until the last arrival."""
        start = now()
        sent = {}
        blocked = []
        for n in range(min(most, int(rate * seconds))):
            if (early := start + n / rate - now()) > 0:
                time.sleep(early)
            if now() - start > seconds:
                break
            sent[self.count + 1] = now()
            blocked.append(timed(self._next))
        at = end = retry(lambda: self.arrived.get(self.count))
        # A value that was skipped counts as having arrived with the next one.
        delays = [(at := self.arrived.get(n, at)) - sent[n] for n in reversed(sent)]
        return delays, blocked, end - start


def write(cluster, writers, seconds, each=10**6):
    """The writers are spread over the members. Returns the latencies."""
    end = now() + seconds

    def work(writer):
        client = cluster.connect(writer % len(cluster.members))
        latencies = []
        while now() < end and len(latencies) < each:
            n = len(latencies) * writers + writer
            latencies.append(timed(cluster.put, client, f"config/{n % KEYS}", value(n)))
        return latencies

    with ThreadPoolExecutor(writers) as pool:
        return sum(pool.map(work, range(writers)), [])


def footprint(cluster):
    before = cluster.cpu()
    time.sleep(10)
    yield "Idle CPU per member (millicores)", number((cluster.cpu() - before) / 10e-3)
    yield "Idle memory per member (MB)", number(cluster.proc("status", "VmRSS") * 1024 / 1e6)


def wear(cluster):
    """Counts at the device, so that the file system's own writes are included."""
    device = os.stat(cluster.folder).st_dev

    def written():
        with open(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat") as file:
            return int(file.read().split()[6]) * 512

    client = cluster.connect(0)
    seconds = 60
    os.sync()
    before = written()
    for n in range(seconds):
        time.sleep(max(0, 1 - timed(cluster.put, client, "config/7", value(n))))
    os.sync()
    each = (written() - before) / seconds / len(cluster.members)
    yield "1 write/s: written to each disk (kB/s)", number(each / 1e3)


def outages(cluster):
    def all_read():
        for n in cluster.members:
            retry(lambda: cluster.get(cluster.connect(n), "last") == "1")

    def works(action, *args):
        with contextlib.suppress(*FAILURES):
            return number(timed(retry, lambda: action(cluster.connect(0, 4), *args), 4) * 1e3)
        return "not in 4 s"

    cluster.put(cluster.connect(0), "last", "1")
    all_read()
    for name, members in (("one member", [cluster.last]), ("all members", cluster.members)):
        times = []
        for _ in range(3):
            cluster.kill(members)
            times.append(timed(cluster.start, members) + timed(all_read))
            retry(lambda: cluster.put(cluster.connect(0), "last", "1"))
        yield f"Restart of {name}: readable after (ms)", number(statistics.median(times) * 1e3)
    cluster.kill(cluster.members[len(cluster.members) // 2 :])
    yield "Majority down: a write is confirmed after (ms)", works(cluster.put, "other", "1")
    yield "Majority down: a read takes (ms)", works(cluster.get, "last")
    cluster.kill([0])
    cluster.start([0])
    yield "Majority down: readable after a restart (ms)", works(cluster.get, "last")


def settings(cluster):
    for n in cluster.members:
        retry(lambda: cluster.put(cluster.connect(n), "watched", value(0)))
    write(cluster, 20, 60, each=KEYS // 20)
    time.sleep(1.5)
    yield from footprint(cluster)
    client = cluster.connect(0)
    arrivals = cluster.watch(cluster.connect(cluster.last), "watched")
    stream = Stream(lambda text: cluster.put(client, "watched", text), arrivals)
    for rate, seconds in (2, 10), (20, 25):
        delays, blocked, _ = stream.run(rate, seconds)
        yield f"{rate} writes/s: confirmed after (ms)", spread(blocked)
        yield f"{rate} writes/s: at a watcher after (ms)", spread(delays)
    for writers, name in (1, "one writer"), (16, "16 writers"):
        start = now()
        count = len(write(cluster, writers, 3))
        yield f"Confirmed writes, {name} (1/s)", number(count / (now() - start))
    yield "A read (ms)", spread(timed(cluster.get, client, "config/7") for _ in range(500))
    yield from wear(cluster)
    yield from outages(cluster)


def topics(cluster):
    client = retry(lambda: cluster.connect(0))
    arrivals = cluster.subscribe(retry(lambda: cluster.connect(cluster.last)))
    stream = Stream(lambda text: cluster.publish(client, text), arrivals)
    yield from footprint(cluster)
    # Grapevine keeps a message for a minute, so only then does it also pay for dropping them.
    for rate, seconds in (2, 10), (20, 5), (200, 62):
        yield f"{rate} messages/s: delay (ms)", spread(stream.run(rate, seconds)[0])
    before = cluster.cpu()
    took = stream.run(rate, 5)[2]
    millicores = (cluster.cpu() - before) / took * 1e3
    yield f"{rate} messages/s: CPU per member (millicores)", number(millicores)
    yield "A burst of 5,000 has arrived after (ms)", number(stream.run(1e9, 30, 5_000)[2] * 1e3)
    # This uses up what is left of Grapevine's allowance for bursts.
    stream.run(1e9, 30, 12_000)
    delays, _, took = stream.run(1e9, 5)
    yield "Sustained messages (1/s)", number(len(delays) / took)


def compare(measure, size, systems):
    columns = {}
    for name, system in systems.items():
        with system(size) as cluster:
            columns[name] = dict(measure(cluster))
    print(f"\n| | {' | '.join(columns)} |")
    print("|---|" + "--:|" * len(columns))
    for row in columns["Grapevine"]:
        print(f"| {row} | {' | '.join(it[row] for it in columns.values())} |", flush=True)


if __name__ == "__main__":
    sections = sys.argv[1:-1] or ["settings", "topics"]
    if len(sys.argv) < 2 or not set(sections) <= {"settings", "topics"}:
        sys.exit(__doc__)
    if "IN_NAMESPACE" not in os.environ:
        os.environ["IN_NAMESPACE"] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", sys.executable, *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    if "settings" in sections:
        compare(settings, 3, {"etcd": Etcd, "Consul": Consul, "Grapevine": Grapevine})
    if "topics" in sections:
        raised = {"Grapevine, raised limits": RaisedLimits}
        compare(topics, 5, {"NATS": Nats, "Grapevine": Grapevine, **raised})
