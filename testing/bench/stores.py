"""Runs Quorate or etcd as three machines, and calls them through etcd's JSON API. Shared by the scripts that compare programs."""

import argparse
import base64
import http.client
import json
import os
import sys
from statistics import median

from testbed import Failure, free_port, init, run, wait_until


def encoded(data):
    return base64.b64encode(data).decode()


def call(connection, path, body):
    try:
        connection.request("POST", f"/v3/{path}", body if isinstance(body, str) else json.dumps(body))
        response = connection.getresponse()
        text = response.read()
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        raise Failure(error) from error
    if response.status != 200:
        raise Failure(text.decode())
    return json.loads(text)


class Store:
    """A cluster with default timeouts. `network` has the hosts, if they are not on loopback."""

    def __init__(self, bed, program, network=None):
        self.bed, self.program, self.network = bed, program, network
        self.is_etcd = os.path.basename(program) == "etcd"
        hosts = network.hosts if network else ["127.0.0.1"] * 3
        self.peers, self.endpoints, self.web = ([f"{host}:{free_port()}" for host in hosts] for _ in range(3))
        self.processes = {}
        for at in range(3):
            self.start(at)
        if not self.is_etcd:
            init(program, ",".join(self.peers))
        for at in range(3):
            wait_until("it serves", lambda: call(self.connect(at), "kv/put", {"key": encoded(b"k")}))
        self.wait_whole()

    def data(self, at):
        return f"{self.bed.dir}/{self.peers[at]}"

    def start(self, at):
        if self.is_etcd:
            members = ",".join(f"m{number}=http://{peer}" for number, peer in enumerate(self.peers))
            args = [f"--name=m{at}", f"--data-dir={self.data(at)}", f"--initial-cluster={members}"]
            args += [f"--{use}-peer-urls=http://{self.peers[at]}" for use in ("listen", "initial-advertise")]
            args += [f"--{use}-client-urls=http://{self.endpoints[at]}" for use in ("listen", "advertise")]
        else:
            args = ["serve", "--insecure", "--cluster", ",".join(self.peers), "--listen", self.peers[at]]
            args += ["--data", self.data(at), "--etcd", self.endpoints[at], "--http", self.web[at]]
        self.enter(at)
        self.processes[at] = self.bed.start(self.program, *args)

    def kill(self, at):
        self.processes[at].kill()
        self.processes[at].wait()

    def enter(self, at):
        if self.network:
            self.network.enter(at)

    def connect(self, at, timeout=10):
        self.enter(at)
        return http.client.HTTPConnection(self.endpoints[at], timeout=timeout)

    def run(self, *args):
        return run(self.program, *args, "--server", ",".join(self.peers))

    def status(self):
        return json.loads(self.run("status", "--json"))

    def wait_whole(self):
        wait_until("all machines take part", lambda: self.is_etcd or self.status()["may_lose"] == 1)

    def leader(self):
        for at in range(3):
            status = call(self.connect(at), "maintenance/status", {})
            if status.get("leader") == status["header"]["member_id"]:
                return at
        raise Failure("there is no leader")


def parser_of(description, rounds):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", type=os.path.abspath, help="the first is compared with the others")
    parser.add_argument("--rounds", type=int, default=rounds)
    parser.add_argument("--scratch", help="a directory on a disk")
    return parser


class Table:
    """Collects figures, and formats their medians as Markdown."""

    def __init__(self, programs):
        self.programs, self.rows = programs, {}

    def add(self, row, program, figure, note=""):
        print(f"{row}, {program}: {figure:.0f} {note}", file=sys.stderr)
        self.rows.setdefault(row, {}).setdefault(program, []).append(figure)

    def __str__(self):
        first, *others = self.programs
        lines = [["", *self.programs, *(f"against {it}" for it in others)], ["---"] * 2 * len(self.programs)]
        for row, of in self.rows.items():
            cells = [f"{median(of[it]):,.0f} ({min(of[it]):,.0f} to {max(of[it]):,.0f})" if it in of else "" for it in self.programs]
            bases = [median(of.get(it, [0])) if first in of else 0 for it in others]
            lines.append([row, *cells, *(f"{median(of[first]) / base:.2f}x" if base else "" for base in bases)])
        return "\n".join(f"| {' | '.join(line)} |" for line in lines)
