"""CoreDNS answers from records in Quorate, and follows their changes, also after the coordinator was killed."""

import json
import os
import pathlib
import signal
import sys

from common import coordinator_pid, run, running, say, wait

quorate, endpoints, servers = sys.argv[1:]
PORT = "15353"
# Without the plugin `cache`, every query reaches Quorate.
pathlib.Path("Corefile").write_text(f"""shop.test:{PORT} {{
    bind 127.0.0.1
    errors
    etcd {{
        endpoint {" ".join(f"http://{endpoint}" for endpoint in endpoints.split(","))}
    }}
}}
""")


def key(name):
    return "/skydns/test/shop/" + "/".join(reversed(name.split(".")))


def put(name, *flags, **record):
    run("etcdctl", "put", key(name), json.dumps(record), *flags)


def dig(name, kind, *flags):
    return run("dig", "@127.0.0.1", "-p", PORT, "+tries=1", *flags, f"{name}.shop.test", kind)


def expect(name, kind, *records):
    found = sorted(dig(name, kind, "+short").splitlines())
    assert found == list(records), f"{kind} of {name}: {found} instead of {records}"


def is_unknown(name):
    return "status: NXDOMAIN" in dig(name, "A")


def follows_changes(network):
    put("one.web", host=f"{network}.1")
    put("two.web", host=f"{network}.2")
    put("db", host="one.web.shop.test", port=5432, priority=20)
    put("note", text=f"in {network}")
    expect("one.web", "A", f"{network}.1")
    expect("web", "A", f"{network}.1", f"{network}.2")
    expect("db", "SRV", "20 100 5432 one.web.shop.test.")
    expect("note", "TXT", f'"in {network}"')
    run("etcdctl", "del", key("two.web"))
    expect("web", "A", f"{network}.1")
    assert is_unknown("two.web")

    lease = run("etcdctl", "lease", "grant", "60").split()[1]
    put("guest", f"--lease={lease}", host=f"{network}.3")
    expect("guest", "A", f"{network}.3")
    run("etcdctl", "lease", "revoke", lease)
    assert is_unknown("guest")


with running("coredns.log", "coredns", "-conf", "Corefile"):
    wait("the server answers", lambda: is_unknown("web"), timeout=30)
    follows_changes("10.0.0")
    say("A, SRV and TXT records are served, and each change is seen at once")
    os.kill(coordinator_pid(quorate, servers), signal.SIGKILL)
    wait("the coordinator was killed, and the records are served", lambda: dig("web", "A", "+short") == "10.0.0.1\n")
    follows_changes("10.0.1")
    say("changes are still seen at once")
