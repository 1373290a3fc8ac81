"""What has happened: the lines that the workers write, and the signals that the driver sends."""

import collections
import json
import math
import time
from dataclasses import dataclass, field
from typing import NamedTuple, Optional

from plan import WORKERS, Call

SHARING_EVENTS = ("done", "following", "subscribed", "changed", "delivered")


class Line(NamedTuple):
    time: float
    worker: str
    event: str
    data: dict


@dataclass
class Account:
    """Everything that is known about one call."""

    call: Call
    parent: Optional["Account"] = None
    nested: Optional["Account"] = None
    # A probe asks whether a worker is back, so it may fail.
    is_probe: bool = False
    opened: float = field(default_factory=time.time)
    lines: list = field(default_factory=list)

    def all(self, event):
        return [line for line in self.lines if line.event == event]

    def first(self, event):
        return next(iter(self.all(event)), None)

    def inherits_deadline(self):
        # Seneca runs its own priors without involving Grapevine, and gives them their own timeout.
        is_within_seneca = self.call.caller == "seneca" and any(
            run.worker == "seneca" for run in self.all("started")
        )
        return self.parent is not None and self.call.option != "detached" and not is_within_seneca

    def deadline(self):
        issued = self.first("issued")
        own = (issued.time if issued else self.opened) + self.call.timeout / 1000
        return min(own, self.parent.deadline()) if self.inherits_deadline() else own


@dataclass
class Outage:
    """The time from a signal (kill, stop or term) until the unit is back in service."""

    unit: str
    kind: str
    start: float = field(default_factory=time.time)
    end: float = math.inf


class Ledger:
    def __init__(self, path):
        path.touch()
        self.file = path.open(errors="replace")
        self.partial = ""
        self.accounts = {}
        self.ready = set()
        self.strays = []
        # Pairs of an id and a line, until sharing.py takes them.
        self.sharing_lines = []
        self.outages = collections.deque(maxlen=100)
        # When the machine was overloaded, and how much time that has cost a worker.
        self.stalls = collections.deque(maxlen=2000)

    def open(self, call, parent=None, is_probe=False):
        account = self.accounts[str(call.id)] = Account(call, parent, is_probe=is_probe)
        if call.nested:
            account.nested = self.open(call.nested, account)
        return account

    def read(self):
        *lines, self.partial = (self.partial + self.file.read()).split("\n")
        for text in lines:
            when, worker, event, id, data = text.split(" ", 4)
            if event == "ready":
                self.ready.add(worker)
            elif event in SHARING_EVENTS:
                self.sharing_lines.append((id, Line(float(when), worker, event, parse(data))))
            elif id in self.accounts:
                self.accounts[id].lines.append(Line(float(when), worker, event, parse(data)))
                if event == "issued":
                    # The plan can't know which handler will make a prior call.
                    self.accounts[id].call.caller = worker
            elif event != "finished":
                self.strays.append((worker, text))

    def begin_outage(self, unit, kind):
        self.outages.append(Outage(unit, kind))
        return self.outages[-1]

    def outages_of(self, workers, start, end):
        """Returns the outages of these workers and their agents in a period."""
        units = {*workers, *(WORKERS[name].agent for name in workers)}
        return [o for o in self.outages if o.unit in units and o.start <= end and start <= o.end]

    def may_refuse(self, worker, start, end):
        """Returns whether a signal explains an error. The graceful restart of an agent only does
        for the CLI, because the packages wait for the next agent."""
        outages = self.outages_of([worker], start, end)
        return any(o.kind != "term" or worker in (o.unit, "shell") for o in outages)

    def stalled(self, start, end):
        return sum(length for when, length in self.stalls if start <= when <= end + length)


def parse(text):
    try:
        return json.loads(text)
    except ValueError:
        return {"error": {"code": "unreadable", "message": text[:300]}}
