"""Three real machines with TLS and access control, each in its own network namespace, and their faults."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from quorate import Client

PROGRAM = os.environ["QUORATE_PROGRAM"]
HOSTS = ["10.78.0.1", "10.78.0.2", "10.78.0.3"]
URLS = [f"https://{host}:4780" for host in HOSTS]
PASSWORD = "a secret: ünïcode"
GUIDE = Path(__file__).parents[3] / "docs/guides/tls-and-access-control.md"


def run(line: str) -> None:
    subprocess.run(line.split(), check=True)


def wait_until(what: str, condition: Callable[[], object], timeout: float = 60) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, f"timed out before {what}"
        time.sleep(0.05)


class Cluster:
    def __init__(self, directory: Path) -> None:
        assert os.getpid() == 1, "run the tests with client/python/check"
        self.directory = directory
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        Path("/run/netns").mkdir(exist_ok=True)
        run("mount -t tmpfs tmpfs /run/netns")
        run("ip link set lo up")
        run("ip link add name hub up type bridge")
        run("ip address add 10.78.0.254/24 dev hub")
        self.root("certs", "init")
        self.root("certs", "issue", *HOSTS)
        self.root("certs", "issue", "--client", "root")
        for machine, host in enumerate(HOSTS):
            run(f"ip netns add m{machine}")
            run(f"ip link add name port{machine} up master hub type veth peer name eth0 netns m{machine}")
            run(f"ip -n m{machine} address add {host}/24 dev eth0")
            run(f"ip -n m{machine} link set eth0 up")
            run(f"ip -n m{machine} link set lo up")
            self.start(machine)
        self.root("init", "--timeout", "60s")
        self.wait_whole()
        section = GUIDE.read_text().split("## A role for an application")[1]
        for line in section.split("```")[1].splitlines()[1:]:
            self.root(*line.split("#")[0].split()[1:])

    def start(self, machine: int) -> None:
        host = HOSTS[machine]
        line = f"ip netns exec m{machine} {PROGRAM} serve --cluster {','.join(HOSTS)} --listen {host}"
        line += f" --http {host}:4780 --tls quorate-certs/{host} --data data-{machine}"
        with open(self.directory / f"log-{machine}", "a") as log:
            self.processes[machine] = subprocess.Popen(line.split(), cwd=self.directory, stdout=log, stderr=log)

    def root(self, *words: str, check: bool = True, password: str = PASSWORD) -> str:
        """Runs a command as root, and returns its output."""
        env = {"QUORATE_SERVER": ",".join(HOSTS), "QUORATE_TLS": "quorate-certs/root", "QUORATE_NEW_PASSWORD": password}
        done = subprocess.run([PROGRAM, *words], cwd=self.directory, env=env, capture_output=True, text=True)
        assert done.returncode == 0 or not check, done.stderr
        return done.stdout

    def client(self, urls: list[str] = URLS, **options: Any) -> Client:
        login: dict[str, Any] = {"user": "shop-1", "password": PASSWORD, "ca": self.directory / "quorate-certs/ca.pem"}
        return Client(urls, **(login | options))

    def status(self) -> Any:
        return json.loads(self.root("status", "--json", check=False) or "{}")

    def wait_whole(self) -> None:
        wait_until("the cluster can lose a machine", lambda: self.status().get("may_lose") == 1)

    def coordinator(self) -> int:
        node = next(node for node in self.status()["nodes"] if node["role"] == "coordinator")
        return HOSTS.index(node["address"].split(":")[0])

    @contextmanager
    def killed(self, machine: int) -> Iterator[None]:
        self.processes[machine].kill()
        self.processes[machine].wait()
        try:
            yield
        finally:
            self.start(machine)

    @contextmanager
    def frozen(self, machine: int) -> Iterator[None]:
        self.processes[machine].send_signal(signal.SIGSTOP)
        os.waitpid(self.processes[machine].pid, os.WUNTRACED)
        try:
            yield
        finally:
            self.processes[machine].send_signal(signal.SIGCONT)

    @contextmanager
    def unplugged(self, machine: int) -> Iterator[None]:
        """Silently drops all packets of a machine."""
        run(f"ip link set port{machine} nomaster")
        try:
            yield
        finally:
            run(f"ip link set port{machine} master hub")

    @contextmanager
    def deaf(self, machine: int) -> Iterator[None]:
        """The machine can call its peers, but they cannot call its node."""
        rules = [f"ip -n m{peer} rule %s to {HOSTS[machine]} dport 4748 blackhole" for peer in {0, 1, 2} - {machine}]
        for rule in rules:
            run(rule % "add")
        try:
            yield
        finally:
            for rule in rules:
                run(rule % "delete")

    @contextmanager
    def cut_from_peers(self, machine: int) -> Iterator[None]:
        """Clients still reach the machine."""
        for host in set(HOSTS) - {HOSTS[machine]}:
            run(f"ip -n m{machine} route add blackhole {host}")
        try:
            yield
        finally:
            run(f"ip -n m{machine} route flush type blackhole")
