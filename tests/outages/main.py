"""Runs the outage scripts against the clients. See README.md."""

import argparse
import asyncio
import re
import signal
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import steps
from world import COMMANDS, STEP_TIME, World

SCRIPTS = Path(__file__).parent / "scripts"
CLIENTS = "|".join(COMMANDS)
DIFFERENCE = re.compile(rf"\s+((?:{CLIENTS})(?:, (?:{CLIENTS}))*): (.+)")


@dataclass
class Script:
    title: str
    client: str
    # Each step's place in its file, and its text.
    steps: list = field(default_factory=list)


def read(path, client):
    """The scripts in a file, as they apply to one client."""
    scripts = []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        place = f"{path.name}:{number}"
        text = line.partition("#")[0].rstrip()
        if text.startswith("== "):
            scripts.append(Script(f"{path.stem}: {text[3:]}", client))
        elif difference := DIFFERENCE.fullmatch(text):
            if not re.search(r"# .*\w\.md", line):
                sys.exit(f"{place}: add a comment that names the page that documents this")
            if client in difference[1].split(", "):
                scripts[-1].steps[-1] = (place, difference[2])
        elif text:
            scripts[-1].steps.append((place, text))
    return [script for script in scripts if all(text != "skip" for _, text in script.steps)]


async def run(script, slots):
    """Returns whether the script has passed."""
    async with slots:
        with tempfile.TemporaryDirectory(prefix="outage") as directory:
            world = World(directory, script.client)
            place, text = "setup", "peer starts"
            try:
                await asyncio.wait_for(world.start_peer(), STEP_TIME)
                for step in script.steps:
                    place, text = step
                    await asyncio.wait_for(steps.perform(world, text), STEP_TIME)
                return True
            except Exception as error:
                problem = "it never happened" if isinstance(error, TimeoutError) else repr(error)
                print(f"FAILED {script.client}, {script.title}\n  {place}: {text}\n  {problem}")
                if isinstance(error, TimeoutError):
                    for name, outcome in world.outcomes.items():
                        print(f"  {name}: {steps.describe(outcome)}")
                if ARGUMENTS.logs:
                    print(Path(directory, "log").read_text())
                return False
            finally:
                await world.close()


async def main():
    scripts = [
        script
        for path in sorted(SCRIPTS.glob("*.txt"))
        for client in ARGUMENTS.client or COMMANDS
        for script in read(path, client)
        if ARGUMENTS.filter in script.title
    ]
    if not scripts:
        sys.exit("no script matches")
    # Each script has to end its processes, even if the run is cut short.
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
    started = time.monotonic()
    slots = asyncio.Semaphore(ARGUMENTS.jobs)
    async with asyncio.TaskGroup() as group:
        runs = [group.create_task(run(script, slots)) for script in scripts]
    passed = [task.result() for task in runs]
    print(f"{sum(passed)} of {len(passed)} passed in {time.monotonic() - started:.0f} s")
    return 0 if all(passed) else 1


sys.stdout.reconfigure(line_buffering=True)
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("filter", nargs="?", default="", help="a part of the scripts' titles")
parser.add_argument("--client", action="append", choices=COMMANDS, help="default: all")
parser.add_argument("--jobs", type=int, default=8, help="how many scripts run at once")
parser.add_argument("--logs", action="store_true", help="print the logs of a script that fails")
ARGUMENTS = parser.parse_args()
sys.exit(asyncio.run(main()))
