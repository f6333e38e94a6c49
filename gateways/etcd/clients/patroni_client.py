"""Two PostgreSQL servers under Patroni, which keeps its state in Quorate.

The leading PostgreSQL is killed, and the other one is promoted. Then the coordinator of Quorate is killed, and
PostgreSQL does not notice.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time
import urllib.request

import psycopg2

from common import coordinator_pid, say, wait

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
            "etcd3": {"hosts": endpoints},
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


machines = [Machine("pg1", 15432)]
try:
    first = machines[0]
    wait("the first PostgreSQL leads", lambda: first.role() == "primary")
    machines.append(Machine("pg2", 15442))
    second = machines[1]
    wait("the second one follows", lambda: second.role() == "replica")
    first.run("CREATE TABLE writes (n int)")
    first.run("INSERT INTO writes VALUES (1)")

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
finally:
    for machine in machines:
        machine.stop()
