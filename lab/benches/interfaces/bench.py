#!/usr/bin/env python3
"""Measures the CPU time of each feature through each interface, beside its floor. Needs Linux.

The `run` script next to this file builds what we ship, and passes its options on.
docs/reference/BENCHMARKS.md explains the method.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator

import report
from features import LOCAL_FEATURES, NETWORK_FEATURES, Session, alone, join_cost, with_peer
from floors import Floors
from members import CLIENTS, INTERFACES, Builds, Interface
from shapes import SHAPES
from timing import Timer

FEATURES = [*LOCAL_FEATURES, *NETWORK_FEATURES, "join"]
QUICK_SHAPES = ["small-flat", "nested", "text"]
# The cost of encryption depends on the size alone, and text has the least other work to hide it.
ENCRYPTED_SHAPES = ["small-flat", "text"]
# One interface for each build: the others join through the CLI's agent.
JOIN_INTERFACES = ["rust", "c", "python", "cli"]


def main() -> None:
    options = parse_options()
    # Every process gets its settings from this benchmark alone.
    for name in [name for name in os.environ if name.startswith("GRAPEVINE_")]:
        del os.environ[name]
    if not options.all_cores:
        # Waking a thread on another core costs several times as much, and the scheduler's choice
        # varies from run to run. Every process that we start inherits this.
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    with tempfile.TemporaryDirectory() as folder:
        benchmark = Benchmark(options, folder)
        with contextlib.closing(benchmark.floors):
            cells = list(benchmark.cells())
        joins = list(benchmark.joins())
    print(f"CPU time per operation, and its ratio to the floor, with seed {options.seed}.\n")
    report.print_cells(cells)
    report.print_joins(joins)
    report.print_worst_gaps(cells)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="selects the data (default: 1)")
    parser.add_argument("--quick", action="store_true", help="fewer shapes, and shorter rounds")
    parser.add_argument("--all-cores", action="store_true", help="don't stay on a single core")
    parser.add_argument("--features", nargs="+", choices=FEATURES, default=FEATURES)
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=list(INTERFACES))
    parser.add_argument("--shapes", nargs="+", choices=SHAPES)
    builds = parser.add_argument_group("builds")
    builds.add_argument("--cli", required=True, help="the `grapevine` binary")
    builds.add_argument("--prefix", required=True, help="where the C library is installed")
    builds.add_argument("--python", required=True, help="a Python that has the wheel installed")
    builds.add_argument("--rust", required=True, help="the lab's example `interfaces-client`")
    options = parser.parse_args()
    options.shapes = options.shapes or (QUICK_SHAPES if options.quick else list(SHAPES))
    return options


class Benchmark:
    def __init__(self, options: argparse.Namespace, folder: str) -> None:
        self.options = options
        self.interfaces = [INTERFACES[name] for name in options.interfaces]
        self.values = {name: SHAPES[name].values(options.seed) for name in options.shapes}
        c_client = compile_c_client(os.path.abspath(options.prefix), folder)
        self.builds = Builds(options.cli, options.rust, c_client, options.python)
        self.encryption = {"key_file": create_key_file(options.cli, folder)}
        if options.quick:
            self.timer = Timer(rounds=3, round_seconds=0.015)
        else:
            self.timer = Timer(rounds=5, round_seconds=0.03)
        self.floors = Floors(self.builds, self.timer, folder)

    def cells(self) -> Iterator[report.Cell]:
        shapes = self.options.shapes
        encrypted_shapes = [name for name in shapes if name in ENCRYPTED_SHAPES]
        for interface in self.interfaces:
            print(f"measuring {interface.title}", file=sys.stderr)
            if features := self.selected(LOCAL_FEATURES, interface):
                with alone(interface, self.builds, self.timer) as session:
                    yield from self.measure(session, features, shapes, "")
            if features := self.selected(NETWORK_FEATURES, interface):
                with with_peer(interface, self.builds, self.timer, {}) as session:
                    yield from self.measure(session, features, shapes, "")
                if encrypted_shapes and not interface.is_rival:
                    with with_peer(interface, self.builds, self.timer, self.encryption) as session:
                        yield from self.measure(session, features, encrypted_shapes, ", encrypted")

    def joins(self) -> Iterator[report.Join]:
        if "join" not in self.options.features:
            return
        for interface in self.interfaces:
            if interface.name in JOIN_INTERFACES:
                print(f"measuring joins with {interface.title}", file=sys.stderr)
                plain, encrypted = (
                    join_cost(interface, self.builds, self.timer, settings, self.options.seed)
                    for settings in ({}, self.encryption)
                )
                yield report.Join(interface, plain, encrypted)

    def selected(self, features: list[str], interface: Interface) -> list[str]:
        supported = ["call"] if interface.is_seneca else FEATURES
        if interface.client == "cli":
            # A command for each write would be no burst.
            supported = [name for name in supported if name != "burst"]
        return [name for name in features if name in self.options.features and name in supported]

    def measure(
        self, session: Session, features: list[str], shapes: list[str], note: str
    ) -> Iterator[report.Cell]:
        interface = session.own.interface
        for feature in features:
            for name in shapes:
                if interface.is_seneca and not SHAPES[name].is_plain_json:
                    continue
                cost, payload = session.measure(feature, SHAPES[name], self.values[name])
                floor = self.floors.of(feature, interface, payload)
                yield report.Cell(feature, name + note, interface, cost, floor)


def compile_c_client(prefix: str, folder: str) -> str:
    program = f"{folder}/client"
    options = ["-O2", "-Wall", "-Wextra", "-Werror", "-pthread", f"-I{prefix}/include"]
    library = [f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lgrapevine"]
    subprocess.run(["cc", *options, CLIENTS / "client.c", *library, "-o", program], check=True)
    return program


def create_key_file(cli: str, folder: str) -> str:
    path = f"{folder}/keys"
    subprocess.run([cli, "keygen", "--output", path], capture_output=True, check=True)
    return path


if __name__ == "__main__":
    main()
