"""Clients that abuse an agent. Each returns its sockets, which stay open for the round."""

import contextlib
import json
import socket
import time


def deaf(control, service, random):
    """Asks for a lot, and never reads."""
    client = connect(control)
    send(client, line(do="events") + line(do="serve", pattern="chaos:deaf"))
    send(client, line(do="members") * 3000)
    caller = connect(control)
    call = line(do="act", message={"chaos": "deaf", "padding": "x" * 2000}, timeout_ms=2000)
    send(caller, call * 100)
    return [client, caller]


def hog(control, service, random):
    """Takes as many calls, waits and connections as it can get."""
    sockets = [connect(control) for _ in range(12)]
    send(sockets[0], line(do="serve", pattern="chaos:hog"))
    for client in sockets[1:]:
        send(client, line(do="act", message="chaos:hog", timeout_ms=2500) * 64)
        send(client, line(do="wait_for", message="chaos:nobody", timeout_ms=2500) * 32)
    for _ in range(350):
        sockets.append(connect(control))
        # On a busy machine, a backlog would delay the CLI before the agent starts its clock.
        time.sleep(0.004)
    return sockets + [connect(service) for _ in range(50)]


def garbage(control, service, random):
    """Sends what is not a request, to the control socket and to the port for calls."""
    samples = [
        random.randbytes(20_000),
        b"[" * 50_000 + b"\n",
        b"\n" * 2000,
        b'{"do": "act", "message": {"chaos": "wo',
        b"GET / HTTP/1.1\r\n\r\n",
        line(do="reply", call=random.getrandbits(48), result={}),
        line(do="act", message="chaos:nobody", for_call=1, timeout_ms=2**64 - 1),
        line(do="withdraw", pattern="chaos:canary,pool:east"),
        line(id="1/1", kind="act", act=7, timeout=-1),
    ]
    sockets = []
    for sample in samples:
        for address in (control, service):
            sockets.append(connect(address))
            send(sockets[-1], sample)
    return sockets


def connect(address):
    client = socket.socket(socket.AF_UNIX if isinstance(address, str) else socket.AF_INET)
    client.settimeout(0.2)
    # The agent is free to turn these clients away.
    with contextlib.suppress(OSError):
        client.connect(address)
    return client


def send(client, data):
    with contextlib.suppress(OSError):
        client.sendall(data)


def line(**fields):
    return json.dumps(fields).encode() + b"\n"
