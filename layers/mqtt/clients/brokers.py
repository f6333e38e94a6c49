"""Three machines that are MQTT gateways.

    brokers.py QUORATE plain|tls COMMAND...

runs a command against them, and must be started in a new network namespace. The command finds their ports in $PORTS.
With TLS, $CERTS is the directory with its certificate.
"""

import contextlib
import os
import subprocess
import sys

from common import coordinator_pid, run, running, until

HOST = "127.0.0.1"


class Machine:
    def __init__(self, port):
        self.server = f"{HOST}:{port}"
        self.mqtt_port = port + 9
        self.process = None


class Brokers(contextlib.ExitStack):
    def __init__(self, quorate, has_tls=False):
        super().__init__()
        self.quorate = quorate
        self.has_tls = has_tls
        self.machines = [Machine(port) for port in (14810, 14820, 14830)]
        self.servers = ",".join(machine.server for machine in self.machines)
        for machine in self.machines:
            self.start(machine)
        root = ["--server", self.servers, *(["--tls", "quorate-certs/root"] if has_tls else [])]
        run(quorate, "init", *root)

    def start(self, machine):
        # A port on loopback has no TLS.
        host, tls = ("0.0.0.0", ["--tls", f"quorate-certs/{HOST}"]) if self.has_tls else (HOST, [])
        machine.process = self.enter_context(running(
            f"{machine.server}.log",
            self.quorate, "serve", *tls,
            "--cluster", self.servers,
            "--listen", machine.server,
            "--data", f"data-{machine.server}",
            "--mqtt", f"{host}:{machine.mqtt_port}",
        ))

    def coordinator(self):
        """Waits until all three machines are ready."""
        pid = coordinator_pid(self.quorate, self.servers)
        return next(machine for machine in self.machines if machine.process.pid == pid)


def main(quorate, security, *command):
    run("ip", "link", "set", "lo", "up")
    environment, tls = dict(os.environ), []
    if security == "tls":
        for arguments in ("init", f"issue {HOST}", "issue --client root"):
            run(quorate, "certs", *arguments.split())
        environment["CERTS"] = os.path.abspath("quorate-certs/root")
        tls = ["--tls", environment["CERTS"]]
    with Brokers(quorate, security == "tls") as brokers:
        until("Quorate is healthy", lambda: run(quorate, "status", "--server", brokers.servers, *tls))
        environment["PORTS"] = " ".join(str(machine.mqtt_port) for machine in brokers.machines)
        return subprocess.run(command, env=environment, timeout=300).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
