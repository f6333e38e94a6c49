"""Two Vault servers that keep their data, and the lock that makes one of them active, in Quorate.

The active one is killed, and the standby takes over. Then the coordinator of Quorate is killed, and Vault keeps its
lock and its secrets.
"""

import contextlib
import json
import os
import pathlib
import signal
import sys
import time

from common import call, coordinator_pid, running, say, until, wait

quorate, endpoints, servers = sys.argv[1:]
LOCK_TTL = 10


class Vault:
    token = ""

    def __init__(self, port):
        self.url = f"http://127.0.0.1:{port}"
        self.config = pathlib.Path(f"vault-{port}.json")
        self.config.write_text(json.dumps({
            "storage": {"etcd": {
                "address": ",".join(f"http://{endpoint}" for endpoint in endpoints.split(",")),
                "ha_enabled": "true",
                "lock_timeout": f"{LOCK_TTL}s",
            }},
            "listener": {"tcp": {"address": f"127.0.0.1:{port}", "tls_disable": True}},
            "api_addr": self.url,
            "cluster_addr": f"https://127.0.0.1:{port + 1}",
            "disable_mlock": True,
            # Disable the cache, so that every read reaches Quorate.
            "disable_cache": True,
        }))

    def start(self):
        command = ["vault", "server", f"-config={self.config}"]
        self.process = processes.enter_context(running(self.config.with_suffix(".log"), *command))
        until("Vault answers", lambda: self.call("GET", "sys/seal-status"))

    def call(self, method, path, body=None):
        return call(method, f"{self.url}/v1/{path}", body, {"X-Vault-Token": Vault.token})

    def active(self):
        """Returns the address of the active server, according to this server."""
        return self.call("GET", "sys/leader")["leader_address"]

    def write(self, name):
        self.call("PUT", f"secret/{name}", {"password": f"of {name}"})

    def has(self, name):
        return self.call("GET", f"secret/{name}")["data"] == {"password": f"of {name}"}


with contextlib.ExitStack() as processes:
    first, second = Vault(18200), Vault(18210)
    first.start()
    keys = first.call("PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    Vault.token = keys["root_token"]
    unseal = {"key": keys["keys"][0]}
    first.call("PUT", "sys/unseal", unseal)
    wait("the first server is active", lambda: first.call("GET", "sys/health")["standby"] is False)
    first.call("POST", "sys/mounts/secret", {"type": "kv"})
    first.write("before")
    second.start()
    second.call("PUT", "sys/unseal", unseal)
    wait("the second one stands by, and forwards", lambda: second.active() == first.url and second.has("before"))

    first.process.kill()
    wait("the active one was killed, and the standby has the secret",
         lambda: second.active() == second.url and second.has("before"))
    second.write("between")
    first.start()
    first.call("PUT", "sys/unseal", unseal)
    wait("the killed one is back, and stands by", lambda: first.active() == second.url and first.has("between"))

    active_since = second.call("GET", "sys/leader")["active_time"]
    os.kill(coordinator_pid(quorate, servers), signal.SIGKILL)
    wait("the coordinator was killed, and the secrets are read", lambda: second.has("before") and second.has("between"))
    # Keep checking for longer than the lock's TTL. Any error fails the test.
    written, end = 0, time.monotonic() + 1.5 * LOCK_TTL
    while time.monotonic() < end:
        second.write(f"after-{written}")
        assert first.has(f"after-{written}")
        written += 1
        time.sleep(0.1)
    assert second.call("GET", "sys/leader")["active_time"] == active_since, "the active server lost its lock"
    say(f"the active server kept its lock, and took {written} writes without an error")
