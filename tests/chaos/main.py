"""Runs the chaos test. Start it with .ci/chaos; README.md explains it."""

import argparse
import asyncio
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import raw_clients
import routes
from ledger import Ledger
from plan import AGENTS, CYCLE, DRAIN_SECONDS, MISCHIEF, OPTIONAL, ROUND_SECONDS, SHARERS, WORKERS
from plan import ATTACH_SECONDS, Call, Operation, Plan, workers_of
from rules import SLACK, Audit, Report, check_ejection, check_stop, is_due
from sharing import Sharing
from units import GRAPEVINE, PORTS, Unit, Usage

# The time for a unit to start, to shut down, to be back in service, or to release its resources.
PATIENCE = 30
EPOCH_SECONDS = 300
FULL_LENGTH = 60
TICK = 0.02
# The pause between two operations of a kind: at a worker that is stopping, and during a rollout.
BUSY_PAUSE = 0.1
ROLLOUT_PAUSE = 1
# The time between a worker's calls to the overlapping patterns.
TAX_INTERVAL = 0.5
# This is well below the time for which a starting node holds its calls.
JOIN_DELAY = 1.5
# Growth that is not a leak: a second connection to and from some members, and allocators' reserves.
ALLOWANCE = Usage(megabytes=48, threads=16, descriptors=16)


class GaveUp(Exception):
    """The deployment is too broken to go on."""


class Driver:
    def __init__(self, options, directory):
        self.options = options
        self.directory = directory
        self.plan = Plan(options.seed, options.without)
        self.ledger = Ledger(directory / "ledger")
        self.report = Report(options.seed)
        self.sharing = Sharing(self.ledger, self.report, allows_gaps=not options.rollouts)
        self.units = {}
        # The workers that are being restarted, and only get calls to `tax` until they are back.
        self.away = set()
        self.round_start = 0

    async def run(self):
        watcher = asyncio.create_task(self.follow_ledger())
        await self.deploy()
        load = asyncio.create_task(self.keep_calling())
        if self.options.rollouts:
            await self.roll_out()
            cancel(load)
            await self.come_to_rest()
            for name in ["seed", *AGENTS]:
                await self.expect_no_failures(name)
            return
        rounds = self.plan.rounds()
        is_full_length = self.options.seconds >= FULL_LENGTH
        played = 0
        epochs = max(1, round(self.options.seconds / EPOCH_SECONDS))
        for epoch in range(epochs):
            self.plan.spare(epoch)
            end = time.time() + self.options.seconds / epochs
            while time.time() < end or (is_full_length and played < CYCLE):
                await self.play(next(rounds))
                played += 1
                if watcher.done():
                    watcher.result()
            await asyncio.gather(self.come_to_rest(), self.restart_busy_agent())
            await self.check_sharing()
            if not {"long-outage", "sharing"} & set(self.options.without):
                await self.outlast_the_timeout()
            await self.check_sharing()
            await self.come_to_rest()
            await self.check_resources()
        if "term-agent" not in self.options.without:
            await self.restart("seed")
            await self.check_sharing()
        if "term" not in self.options.without:
            await self.restart_dedicated_nodes()
        cancel(load)
        await self.audit_the_rest()
        if is_full_length:
            self.check_coverage()

    async def keep_calling(self):
        """Doesn't wait for answers or for restarts, so that the load never pauses."""
        for name in itertools.cycle(WORKERS):
            self.issue(self.plan.tax(name))
            await asyncio.sleep(TAX_INTERVAL / len(WORKERS))

    async def roll_out(self):
        """Restarts the members one by one under load. Nothing else goes wrong meanwhile."""
        for _ in range(self.options.rollouts):
            async with self.keep_busy(WORKERS, ["call"], ROLLOUT_PAUSE):
                for name in self.plan.rollout():
                    if name not in WORKERS:
                        await self.expect_no_failures(name)
                    await self.restart(name)
                    self.audit()
            await self.check_sharing()
            self.report.coverage["mischief"]["rollout"] += 1

    async def restart(self, name):
        outage = self.ledger.begin_outage(name, "term")
        await self.terminate(self.units[name])
        await self.start(name)
        self.away.remove(name)
        await self.end_outage(outage)

    async def restart_busy_agent(self):
        """Picks the agent that the long outage kills anyway, so that no leak is hidden."""
        for name, kind in self.plan.long_outages().items():
            if kind == "kill" and "term-agent" not in self.options.without:
                async with self.keep_busy(workers_of(name), ["call"], BUSY_PAUSE):
                    await asyncio.sleep(1)
                await self.restart(name)

    async def restart_dedicated_nodes(self):
        """Makes sure that every run stops a busy node in every language, and starts one slowly."""
        names = [name for name in WORKERS if not WORKERS[name].agent]
        for name in names:
            self.ledger.begin_outage(name, "term")
        await asyncio.gather(*(self.terminate(self.units[name]) for name in names))
        await asyncio.gather(self.delay_joins(), *map(self.start, names))

    async def delay_joins(self):
        """On loopback, a node usually joins before its first call. This pause excuses nothing."""
        self.units["seed"].signal(signal.SIGSTOP)
        await asyncio.sleep(JOIN_DELAY)
        self.units["seed"].signal(signal.SIGCONT)

    async def audit_the_rest(self):
        # Give the workers time to read their last commands.
        await asyncio.sleep(SLACK)
        accounts = self.ledger.accounts.values()
        await until(lambda: all(a.first("ended") for a in accounts if a.first("issued")), PATIENCE)
        for account in accounts:
            Audit(account, self.ledger, self.report).check()

    async def expect_no_failures(self, agent):
        reply = await asyncio.to_thread(self.units[agent].ask, "stats")
        if failures := reply["stats"]["failures"]:
            self.report.fail("graceful-shutdown", agent, f"it has seen {failures} members fail")

    async def deploy(self):
        # Handshakes are slow in an unoptimized build.
        settings = {"service.connect_timeout": "5s"}
        if self.plan.has_keys:
            settings["key_file"] = self.directory / "keys"
            keygen = [GRAPEVINE, "keygen", "--output", settings["key_file"]]
            subprocess.run(keygen, check=True, capture_output=True)
        seed = f"127.0.0.1:{next(PORTS)}"
        self.units["seed"] = Unit("seed", self.directory, {**settings, "bind": seed})
        await self.start("seed")
        settings = {**settings, "seed": seed}
        for names in (AGENTS, WORKERS):
            for name in names:
                self.units[name] = Unit(name, self.directory, settings, self.options.without)
            await asyncio.gather(*map(self.start, names))
        for caller in WORKERS:
            for _, worker in await self.unreachable([(caller, name) for name in WORKERS]):
                raise GaveUp(f"{caller} cannot call {worker}")
        for unit in self.units.values():
            unit.baseline = unit.usage()

    async def start(self, name):
        unit = self.units[name]
        unit.destroy()
        self.ledger.ready.discard(name)
        unit.start()
        if unit.starts > 1:
            # These calls are the first thing that the new node sees, before it knows its cluster.
            for worker in workers_of(name):
                for _ in routes.questions(worker):
                    self.issue(self.plan.tax(worker))
        end = time.time() + PATIENCE
        while not (name in self.ledger.ready or await self.has_joined(unit)):
            if unit.has_ended() or time.time() > end:
                raise GaveUp("\n".join([f"{name} does not start", *unit.last_words()]))
            await asyncio.sleep(0.05)

    async def has_joined(self, unit):
        return unit.name not in WORKERS and await asyncio.to_thread(unit.ask, "wait-joined")

    async def follow_ledger(self):
        while True:
            before = time.time()
            await asyncio.sleep(TICK)
            elapsed = time.time() - before
            lost = elapsed - TICK if elapsed > 4 * TICK else elapsed * overload()
            if lost:
                self.ledger.stalls.append((time.time(), lost))
            self.report.coverage["seconds"].update(total=elapsed, stalled=lost)
            self.sharing.read()

    async def play(self, round):
        if self.options.verbose:
            print(f"{time.time():.3f}", round.signal, round.unit, round.trouble, round.agent)
        self.round_start = time.time()
        tasks = [self.make_outlier_calls(round.outlier_calls), self.make_calls(round)]
        tasks.append(self.share(round))
        if round.signal:
            tasks.append(self.disturb(round))
        if round.agent:
            tasks.append(self.abuse(round))
        accounts, *_ = await asyncio.gather(*tasks)
        await self.make_bulk_calls(round.bulk_calls)
        await self.repair()
        if round.outlier_calls:
            check_ejection(accounts, self.report)
        self.report.coverage["mischief"].update({round.signal, round.trouble} - {None, "exit"})
        self.audit()
        self.sharing.check_views()

    async def make_calls(self, round):
        for call in round.calls:
            await sleep_until(self.round_start + call.at)
            if call.caller not in self.away:
                self.issue(call)

    async def share(self, round):
        for operation in round.operations:
            await sleep_until(self.round_start + operation.at)
            if operation.worker not in self.away:
                self.attempt(operation)

    async def make_outlier_calls(self, calls):
        """One at a time, because otherwise the victim's pending calls would keep others away."""
        accounts = []
        for call in calls:
            accounts.append(self.issue(call))
            await until(lambda: accounts[-1].first("ended"), PATIENCE, interval=TICK / 4)
        return accounts

    async def make_bulk_calls(self, calls):
        if calls:
            # Let the short deadlines of the previous round pass.
            await asyncio.sleep(1)
        for call in calls:
            account = self.issue(call)
            await until(lambda: account.first("ended"), PATIENCE)

    def issue(self, call, is_probe=False):
        account = self.ledger.open(call, is_probe=is_probe)
        self.units[call.caller].send(call.command())
        return account

    def attempt(self, operation):
        attempt = self.sharing.open(operation)
        self.units[operation.worker].send(operation.command())
        return attempt

    async def disturb(self, round):
        await asyncio.sleep(round.signal_at)
        unit = self.units[round.unit]
        kind = round.signal.removesuffix("-agent")
        outage = self.ledger.begin_outage(unit.name, "kill" if kind == "exit" else kind)
        if kind == "stop":
            unit.signal(signal.SIGSTOP)
            await asyncio.sleep(round.stop_seconds)
            unit.signal(signal.SIGCONT)
        else:
            if kind == "term":
                await self.terminate(unit)
            self.away.add(unit.name)
            if kind == "exit":
                # The round's other mischief may have filled the queue of `work`.
                caller = "c" if unit.name == "rust" else "rust"
                self.issue(Call(caller, "canary", unit.name, "exit"))
                await until(unit.has_ended, 4)
            await self.start(unit.name)
            self.away.remove(unit.name)
            await self.call_predecessor(unit)
        await self.end_outage(outage)

    async def outlast_the_timeout(self):
        kinds = self.plan.long_outages()
        workers = [name for name in WORKERS if WORKERS[name].agent in kinds]
        outages = [self.ledger.begin_outage(name, kind) for name, kind in kinds.items()]
        for name, kind in kinds.items():
            self.units[name].signal(signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
        began = time.time()
        while time.time() < began + ATTACH_SECONDS + 2:
            await asyncio.sleep(1)
            self.sharing.check_flags(await self.attempt_all(workers, "list"))
            await self.attempt_all(["rust"], "set", "hot")
            await self.attempt_all(["rust"], "publish")
        self.sharing.check_is_reported(await self.attempt_all(workers, "publish"), began)
        for name, kind in kinds.items():
            if kind == "kill":
                await self.start(name)
            else:
                self.units[name].signal(signal.SIGCONT)
        await asyncio.gather(*map(self.end_outage, outages))
        self.report.coverage["mischief"]["long-outage"] += 1

    async def attempt_all(self, workers, *operation):
        attempts = [self.attempt(Operation(name, *operation)) for name in workers]

        def have_ended():
            self.sharing.read()
            return all(attempt.done for attempt in attempts)

        await until(have_ended, PATIENCE)
        return attempts

    async def call_predecessor(self, unit):
        """Calls the member whose port the unit has taken over. It may still be listed as alive."""
        predecessor = f"{unit.name}-{unit.starts - 1}"
        worker = workers_of(unit.name)[0]
        call = Call(worker, "canary", worker)
        account = self.ledger.open(call, is_probe=True)
        message = (f"chaos:canary,pool:{worker}", json.dumps({"plan": f"{call.id} ok 0 -"}))
        options = (f"--to={predecessor}", "--timeout=2s")
        await asyncio.to_thread(self.units["seed"].ask, "act", *message, *options)
        self.ledger.read()
        del self.ledger.accounts[str(call.id)]
        for run in account.all("started"):
            self.report.fail("right-member", run.worker, f"it ran a call to {predecessor}", [run])

    @contextlib.asynccontextmanager
    async def keep_busy(self, workers, kinds, pause):
        """Makes the workers write and publish, and `call`, `answer` or `tax`, during the block."""
        series = [(name, kind) for name in workers for kind in kinds]
        if "sharing" not in self.options.without:
            series += itertools.product(set(workers) & set(SHARERS), ["set", "publish"])
        tasks = [asyncio.create_task(self.repeat(name, kind, pause)) for name, kind in series]
        yield
        for task in tasks:
            cancel(task)

    async def repeat(self, name, kind, pause):
        while True:
            if name not in self.away:
                await self.complete(self.plan.filler(name, kind), name)
            await asyncio.sleep(pause)

    async def complete(self, step, name):
        """Starts a call or an operation, and waits until it or the worker has ended."""
        if isinstance(step, Call):
            account = self.issue(step)
            await until(lambda: account.first("ended") or name in self.away, PATIENCE)
        else:
            attempt = self.attempt(step)
            await until(lambda: attempt.done or name in self.away, PATIENCE)

    async def terminate(self, unit):
        """Stops a unit gracefully, and offers it new work until it has exited."""
        began = time.time() + (DRAIN_SECONDS if unit.name in WORKERS else 0)
        log_offset = unit.log.stat().st_size
        async with self.keep_busy(workers_of(unit.name), ["call", "answer", "tax"], BUSY_PAUSE):
            unit.terminate()
            await until(unit.has_ended, PATIENCE)
        self.away.add(unit.name)
        self.ledger.read()
        spreading = unit.spreading_time(log_offset)
        check_stop(unit.name, began, time.time(), spreading, self.ledger, self.report)
        if self.options.verbose:
            print(f"{time.time():.3f} {unit.name} has stopped in {time.time() - began:.2f} s")
        if unit.process.returncode != 0:
            problem = f"its exit status after SIGTERM is {unit.process.returncode}"
            self.report.fail("graceful-shutdown", unit.name, problem, unit.last_words())

    async def end_outage(self, outage):
        """Waits until the unit can call and be called, and its previous self is gone."""
        workers = workers_of(outage.unit)
        for caller, worker in await self.unreachable(pairs_with(workers), "canary"):
            if self.units[caller].has_ended() or self.units[worker].has_ended():
                continue
            self.report.fail("recovers", worker, f"{caller} cannot call it after {outage}")
        end = time.time() + PATIENCE
        while await self.lists_the_dead():
            if time.time() > end:
                raise GaveUp(f"a member is still listed after {outage}")
            await asyncio.sleep(0.2)
        # The other members hear about it a moment after the seed.
        outage.end = time.time() + 0.5

    async def lists_the_dead(self):
        reply = await asyncio.to_thread(self.units["seed"].ask, "services")
        names = [service["name"].rsplit("-", 1)[0] for service in reply["services"]]
        return len(names) != len(set(names))

    async def abuse(self, round):
        agent = self.units[round.agent]
        reply = await asyncio.to_thread(agent.ask, "services")
        host, port = next(s["addr"] for s in reply["services"] if s.get("self")).split(":")
        client = getattr(raw_clients, round.trouble)
        arguments = (str(agent.control()), (host, int(port)), random.Random(self.options.seed))
        sockets = await asyncio.to_thread(client, *arguments)
        await asyncio.sleep(ROUND_SECONDS - 0.5)
        for socket in sockets:
            socket.close()

    async def repair(self):
        """Reports and restarts the units that the mischief has killed or disabled."""
        for name, unit in self.units.items():
            if unit.has_ended():
                problem = f"it has ended with the status {unit.process.returncode}"
                self.report.fail("survives", name, problem, unit.last_words())
                await self.replace(name)
        for _, name in await self.unreachable([("rust", name) for name in WORKERS]):
            problem = "its action no longer answers"
            self.report.fail("survives", name, problem, self.units[name].last_words())
            await self.replace(name)

    async def replace(self, name):
        outage = self.ledger.begin_outage(name, "kill")
        # This is reported once, and not again for each call that it has cost.
        outage.start = self.round_start
        await self.start(name)
        await self.end_outage(outage)

    async def unreachable(self, pairs, action="work"):
        """Makes calls until each has succeeded, and returns the pairs for which none has."""

        async def probe(caller, worker):
            end = time.time() + PATIENCE / 2
            while time.time() < end and not self.units[caller].has_ended():
                account = self.issue(Call(caller, action, worker), is_probe=True)
                await until(lambda: account.first("ended"), 4)
                if any("result" in line.data for line in account.all("ended")):
                    return True
                if self.units[worker].has_ended():
                    break
                await asyncio.sleep(0.25)
            return False

        results = await asyncio.gather(*(probe(*pair) for pair in pairs))
        return [pair for pair, is_reachable in zip(pairs, results) if not is_reachable]

    def audit(self):
        self.ledger.read()
        now = time.time()
        due = [id for id, account in self.ledger.accounts.items() if is_due(account, now)]
        for id in due:
            Audit(self.ledger.accounts.pop(id), self.ledger, self.report).check()
        for worker, line in self.ledger.strays:
            self.report.fail("ends-once", worker, "a call went on long after its end", [line])
        self.ledger.strays.clear()

    async def come_to_rest(self):
        """Waits until the calls that have been made so far are checked."""
        earlier = set(self.ledger.accounts)
        while earlier & self.ledger.accounts.keys():
            await asyncio.sleep(0.1)
            self.audit()

    async def check_sharing(self):
        """Waits until the workers agree on the shared keys, and have all of their messages."""
        end = time.time() + PATIENCE
        while (violations := await self.sharing_violations()) and time.time() < end:
            await asyncio.sleep(1)
        for violation in violations:
            self.report.fail(*violation)
        self.sharing.close_epoch()

    async def sharing_violations(self):
        return self.sharing.violations_at_rest(await self.attempt_all(SHARERS, "list"))

    async def check_resources(self):
        """Compares each unit with its first measurement."""
        measured = [unit for unit in self.units.values() if unit.baseline]
        await until(lambda: not any(map(has_grown, measured)), PATIENCE, interval=0.5)
        for unit in measured:
            problem = f"it has grown from {unit.baseline} to {unit.usage()}"
            self.report.coverage["resources of"][unit.name] += 1
            if has_grown(unit):
                self.report.fail("resources-return", unit.name, problem)
            elif self.options.verbose:
                print(unit.name, problem)
        for unit in self.units.values():
            unit.baseline = unit.baseline or unit.usage()

    def check_coverage(self):
        front_ends = {worker.front_end for worker in WORKERS.values()}
        mischief = set(MISCHIEF) - set(self.options.without)
        expected = {"calls by": front_ends, "runs in": front_ends, "mischief": mischief}
        expected["patterns"] = set().union(*map(routes.matching, routes.COUNTRIES))
        if "sharing" not in self.options.without:
            sharers = {WORKERS[name].front_end for name in SHARERS}
            expected.update(dict.fromkeys(["writes by", "messages by", "messages to"], sharers))
        else:
            mischief.discard("long-outage")
        for title, kinds in expected.items():
            for kind in kinds - set(self.report.coverage[title]):
                self.report.fail("coverage", kind, f"it is missing from `{title}`")


def overload():
    """Returns the share of time that a thread loses now, compared to two threads on each core."""
    runnable = int(Path("/proc/loadavg").read_text().split()[3].split("/")[0])
    return max(0, 1 - 2 * os.cpu_count() / max(1, runnable))


def pairs_with(workers):
    return [(a, b) for a in WORKERS for b in WORKERS if a != b and (a in workers or b in workers)]


def has_grown(unit):
    return any(now > then + more for now, then, more in zip(unit.usage(), unit.baseline, ALLOWANCE))


def cancel(task):
    """Cancels an endless task, or raises the exception that has ended it."""
    if not task.cancel():
        task.result()


async def sleep_until(moment):
    if moment > time.time():
        await asyncio.sleep(moment - time.time())


async def until(condition, seconds, interval=TICK):
    end = time.time() + seconds
    while not condition() and time.time() < end:
        await asyncio.sleep(interval)


def parse_options():
    parser = argparse.ArgumentParser(prog=".ci/chaos", description="See tests/chaos/README.md.")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--seconds", type=float, default=FULL_LENGTH, help="default: %(default)s")
    parser.add_argument(
        "--without",
        type=lambda text: text.split(","),
        default=[],
        metavar="KIND,...",
        help=f"mischief to leave out: {', '.join(OPTIONAL)}",
    )
    parser.add_argument(
        "--rollouts", type=int, metavar="N", help="play N rolling restarts instead of the mischief"
    )
    parser.add_argument("--verbose", action="store_true", help="print each round and measurement")
    options = parser.parse_args()
    for kind in set(options.without) - set(OPTIONAL):
        parser.error(f"`{kind}` is not a kind of mischief; --help lists them")
    return options


def main():
    options = parse_options()
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    directory = Path(tempfile.mkdtemp(prefix="chaos-"))
    driver = Driver(options, directory)
    print(f"seed {options.seed}, {'with' if driver.plan.has_keys else 'without'} keys")
    try:
        asyncio.run(driver.run())
    except GaveUp as problem:
        driver.report.fail("recovers", "cluster", problem)
    finally:
        for unit in driver.units.values():
            unit.destroy()
    driver.report.print()
    if driver.report.violations:
        sys.exit(f"seed {options.seed} has failed; the ledger and the logs are in {directory}")
    shutil.rmtree(directory, ignore_errors=True)
    print("all calls, writes and messages are accounted for")


main()
