"""Two PostgreSQL servers under Patroni, which keeps its state in Quorate.

They start on etcd, move to Quorate, and finally move back, each time without a failover.

On Quorate, the leading PostgreSQL is killed, and the other one is promoted. Then the coordinator of Quorate is killed, and
PostgreSQL does not notice.
"""

import contextlib
import json
import os
import pathlib
import signal
import subprocess
import sys
import time
import urllib.request

import psycopg2

from common import coordinator_pid, etcd, rehearse, run, say, wait

quorate, endpoints, server, directory = sys.argv[1:]
binaries = str(max(pathlib.Path("/usr/lib/postgresql").glob("*/bin")))
home = pathlib.Path(directory)
# PostgreSQL refuses to run as root.
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups"]
TTL = 20


class Machine:
    """One PostgreSQL with its Patroni."""

    def __init__(self, name, port):
        self.name, self.port = name, port
        self.config = home / f"{name}.json"
        self.config.write_text(json.dumps({
            "scope": "demo",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{port + 1}", "connect_address": f"127.0.0.1:{port + 1}"},
            "etcd3": {"hosts": old},
            "bootstrap": {
                "dcs": {"ttl": TTL, "loop_wait": 2, "retry_timeout": 5, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "data-checksums"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{port}",
                "connect_address": f"127.0.0.1:{port}",
                "data_dir": str(home / name),
                "bin_dir": binaries,
                "pgpass": str(home / f"{name}.pgpass"),
                "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": "postgres"},
                    "replication": {"username": "replicator", "password": "replicator"},
                },
                "parameters": {"unix_socket_directories": str(home)},
            },
        }))
        self.start()

    def start(self):
        log = open(home / f"{self.name}.log", "a")
        patroni = [str(pathlib.Path(sys.executable).with_name("patroni")), str(self.config)]
        self.process = subprocess.Popen(AS_POSTGRES + patroni, stdout=log, stderr=log, start_new_session=True)

    def role(self):
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port + 1}/patroni", timeout=1) as answer:
                said = json.load(answer)
        except urllib.error.HTTPError as error:
            said = json.load(error)
        except OSError:
            return "away"
        if said.get("state") == "running" and said["role"] == "replica":
            return "replica" if said.get("replication_state") == "streaming" else "catching up"
        return said["role"].replace("master", "primary") if said.get("state") == "running" else "away"

    def kill(self):
        postmaster = int((home / self.name / "postmaster.pid").read_text().split()[0])
        os.killpg(self.process.pid, signal.SIGKILL)
        os.kill(postmaster, signal.SIGKILL)
        self.process.wait()

    def stop(self):
        self.process.terminate()
        try:
            self.process.wait(timeout=60)
        except subprocess.TimeoutExpired:
            self.kill()

    def run(self, statement):
        with psycopg2.connect(host="127.0.0.1", port=self.port, user="postgres", connect_timeout=2) as connection:
            with connection.cursor() as cursor:
                cursor.execute(statement)
                return cursor.fetchall() if cursor.description else None


def patronictl(*words):
    return run(pathlib.Path(sys.executable).with_name("patronictl"), "-c", machines[0].config, *words)


def move(leader, hosts, *command):
    """Follows docs/guides/from-etcd.md."""
    identity = "SELECT pg_postmaster_start_time(), pg_is_in_recovery(), timeline_id FROM pg_control_checkpoint()"
    before = leader.run(identity)
    rehearse(quorate, *command)
    patronictl("pause", "--wait")
    for machine in machines:
        machine.stop()
    run(quorate, *command, "--overwrite")
    leader.run("CREATE TABLE during (); DROP TABLE during")
    for machine in machines:
        machine.config.write_text(json.dumps({**json.loads(machine.config.read_text()), "etcd3": {"hosts": hosts}}))
        machine.start()
    wait("Patroni is back", lambda: sorted(it.role() for it in machines) == ["primary", "replica"])
    wait("it has a leader", lambda: "Leader" in patronictl("list"))
    patronictl("resume", "--wait")
    # The copied leases expire meanwhile.
    end = time.monotonic() + 1.5 * TTL
    while time.monotonic() < end:
        assert leader.run(identity) == before
        time.sleep(0.1)
    roles = {it["Member"]: it["Role"] for it in json.loads(patronictl("list", "-f", "json"))}
    assert roles == {it.name: "Leader" if it is leader else "Replica" for it in machines}, roles
    say(f"after the {command[0]}, the same PostgreSQL process leads, on the same timeline")


stack = contextlib.ExitStack()
old = stack.enter_context(etcd("old", 15379))
machines = [Machine("pg1", 15432)]
try:
    first = machines[0]
    wait("the first PostgreSQL leads", lambda: first.role() == "primary")
    machines.append(Machine("pg2", 15442))
    second = machines[1]
    wait("the second one follows", lambda: second.role() == "replica")
    first.run("CREATE TABLE writes (n int)")
    first.run("INSERT INTO writes VALUES (1)")
    move(first, endpoints, "import", "--from-etcd", old)

    first.kill()
    wait("the leader was killed, and the other one is promoted", lambda: second.role() == "primary")
    assert second.run("SELECT count(*) FROM writes") == [(1,)]
    first.start()
    wait("the killed one is back, and follows", lambda: first.role() == "replica")

    os.kill(coordinator_pid(quorate, server), signal.SIGKILL)
    written, end = 1, time.monotonic() + 1.5 * TTL
    while time.monotonic() < end:
        # Any error ends the test.
        second.run(f"INSERT INTO writes VALUES ({written})")
        written += 1
        assert second.role() == "primary", second.role()
        time.sleep(0.1)
    wait("the other one still follows", lambda: first.role() == "replica")
    assert second.run("SELECT count(*) FROM writes") == [(written,)]
    say(f"the coordinator was killed, and PostgreSQL took {written - 1} writes without an error")
    new = stack.enter_context(etcd("new", 15389))
    move(second, new, "export", "--to-etcd", new)
finally:
    for machine in machines:
        machine.stop()
    stack.close()
