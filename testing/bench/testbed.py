"""Starts clusters on loopback, and measures them. Shared by `layers` and `costs`."""

import contextlib
import itertools
import json
import os
import signal
import socket
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median

WARM_UP = 0.4
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
PORTS = itertools.count(10_000 + os.getpid() % 8 * 250, 2)


class Failure(Exception):
    """A row cannot be measured."""


def free_port():
    """A free port whose successor is free too."""
    for port in PORTS:
        with contextlib.suppress(OSError), socket.socket() as one, socket.socket() as other:
            one.bind(("127.0.0.1", port))
            other.bind(("127.0.0.1", port + 1))
            return port


def run(*command, **options):
    ended = subprocess.run([*map(str, command)], env=ENVIRONMENT, capture_output=True, text=True, **options)
    if ended.returncode != 0:
        raise Failure(f"{' '.join(map(str, command))}: {ended.stderr.strip()}")
    return ended.stdout


def init(program, servers):
    """Founds a cluster. A release without this command, which exits with 2, founds it by itself."""
    done = subprocess.run([program, "init", "--server", servers, "--timeout", "1m"], capture_output=True, text=True, env=ENVIRONMENT)
    if done.returncode not in (0, 2):
        raise Failure(done.stderr)


def wait_until(what, holds, seconds=120):
    """Polls a check until it succeeds, retrying after errors."""
    deadline, why = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if holds():
                return
        except Failure as failure:
            why = f": {failure}"
        time.sleep(0.05)
    raise Failure(f"not in time: {what}{why}")


def processor_seconds(pid):
    """Returns the CPU time of all threads, from the clock of `clock_getcpuclockid`. /proc has only 10 ms resolution."""
    return time.clock_gettime(~pid << 3 | 2)


def costs_during(pids, seconds):
    """The processor time that each process spends in the next seconds."""
    before = {pid: processor_seconds(pid) for pid in pids}
    time.sleep(seconds)
    return {pid: processor_seconds(pid) - before[pid] for pid in pids}


def in_turns(rounds, *sides):
    """Runs each side once per round, in varying order. Returns the medians of each side's figures."""
    figures = [[] for _ in sides]
    for number in range(rounds):
        for index in sorted(range(len(sides)), reverse=number % 2 == 1):
            figures[index].append(sides[index]())
    return [[median(column) for column in zip(*side)] for side in figures]


class Testbed(contextlib.ExitStack):
    """A directory with processes. Both are removed on exit, even after an error."""

    def __init__(self, options):
        super().__init__()
        self.dir = self.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=options.scratch))
        os.chmod(self.dir, 0o755)

    def start(self, *command, stop=signal.SIGKILL, **options):
        log = self.enter_context(tempfile.NamedTemporaryFile(prefix="log-", dir=self.dir))
        options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "cwd": self.dir, **options}
        process = subprocess.Popen([*map(str, command)], env=ENVIRONMENT, **options)
        self.callback(process.wait)
        self.callback(process.send_signal, stop)
        return process


class Cluster:
    """A cluster with three machines per shard. With one shard, the cluster is unsharded. `wrapper` runs each machine."""

    def __init__(self, bed, program, shards=1, wrapper=()):
        self.program, self.pids, lists = program, [], []
        for _ in range(shards):
            addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
            lists.append(",".join(addresses))
            for address in addresses:
                where = ["--listen", address, "--data", address.replace(":", "-")]
                self.pids.append(bed.start(*wrapper, program, "serve", "--cluster", lists[-1], *where).pid)
        for self.server in reversed(lists):
            init(program, self.server)
            wait_until("all machines take part", lambda: self.status()["may_lose"] == 1)
        for other in lists[1:]:
            self.run("shard", "add", other)

    def command(self, *args):
        return [self.program, *args, "--server", self.server]

    def run(self, *args):
        return run(*self.command(*args))

    def status(self):
        return json.loads(self.run("status", "--json"))

    def coordinator(self):
        return next(node["pid"] for node in self.status()["nodes"] if node["role"] == "coordinator")

    def bench(self, seconds, *args, warm_up=0):
        """Returns the figures of a workload with one kind of request. None may fail."""
        times = ["--warmup", f"{warm_up * 1000:.0f}ms", "--duration", f"{seconds * 1000:.0f}ms"]
        report = json.loads(self.run("bench", "--json", *times, *args))
        [requests] = report["requests"].values()
        if requests["failed"] or not requests["answered"]:
            raise Failure(report["last_error"] or "no request was answered in time")
        return requests

    def measure(self, seconds, *args):
        """Returns the requests per second, and each machine's CPU time per request in microseconds."""
        with ThreadPoolExecutor() as pool:
            bench = pool.submit(self.bench, seconds, *args, warm_up=WARM_UP)
            # This leaves out the clients' start, in which they connect and fetch the map.
            time.sleep(WARM_UP)
            began = time.monotonic()
            costs = costs_during(self.pids, seconds)
            window, rate = time.monotonic() - began, max(bench.result()["per_second"], 1)
        return rate, {pid: cost * 1e6 / window / rate for pid, cost in costs.items()}
