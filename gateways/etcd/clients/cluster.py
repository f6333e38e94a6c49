"""A cluster of three machines that can be killed, restarted and cut off.

Each machine is a network namespace on one bridge. The bridge is in the namespace of the caller, which must be a new one
(`unshare --net`). So the caller reaches every machine, also during a partition.
"""

import contextlib
import subprocess

from common import coordinator_pid, run, running

HUB = "10.78.0.254"


class Machine:
    def __init__(self, number):
        self.address = f"10.78.0.{number}"
        self.server = f"{self.address}:4747"
        self.endpoint = f"http://{self.address}:2379"
        self.process = None
        # `cat` keeps the namespace alive, and exits with this program. Its echo shows that the namespace exists.
        self.keeper = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.keeper.stdin.write(b"\n")
        self.keeper.stdin.flush()
        assert self.keeper.stdout.readline(), "cannot create a network namespace: run this as root"
        self.inside = ["nsenter", "--net", f"--target={self.keeper.pid}"]
        ip(f"link add port{number} type veth peer name eth0 netns {self.keeper.pid}")
        ip(f"link set port{number} master bridge up")
        self.ip("link set lo up")
        self.ip(f"address add {self.address}/24 dev eth0")
        self.ip("link set eth0 up")

    def ip(self, command):
        run(*self.inside, "ip", *command.split())


class Cluster(contextlib.ExitStack):
    def __init__(self, quorate, *options):
        super().__init__()
        self.quorate = quorate
        self.options = options
        ip("link set lo up")
        # Without its own MAC address, a bridge uses that of a port, and changes it when ports are added.
        ip("link add bridge address 02:00:00:00:00:01 type bridge")
        ip(f"address add {HUB}/24 dev bridge")
        ip("link set bridge up")
        self.machines = [Machine(number) for number in (1, 2, 3)]
        self.servers = ",".join(machine.server for machine in self.machines)
        for machine in self.machines:
            self.start(machine)
        run(quorate, "init", "--server", self.servers)

    def start(self, machine):
        machine.process = self.enter_context(running(
            f"{machine.address}.log",
            *machine.inside, self.quorate, "serve", "--insecure",
            "--cluster", self.servers,
            "--listen", machine.server,
            "--data", f"data-{machine.address}",
            "--etcd", machine.endpoint.removeprefix("http://"),
            *self.options,
        ))

    def coordinator(self):
        """Waits until all three machines are ready."""
        pid = coordinator_pid(self.quorate, self.servers)
        return next(machine for machine in self.machines if machine.process.pid == pid)

    def others(self, machine):
        return [other for other in self.machines if other is not machine]

    @contextlib.contextmanager
    def cut_off(self, machine):
        """Drops everything between this machine and the others, until the end of the block."""
        links = [link for other in self.others(machine) for link in ((machine, other), (other, machine))]
        for source, target in links:
            source.ip(f"route add blackhole {target.address}")
        yield
        for source, target in links:
            source.ip(f"route delete blackhole {target.address}")


def ip(command):
    run("ip", *command.split())
