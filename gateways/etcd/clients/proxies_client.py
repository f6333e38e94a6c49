"""etcdctl works through Caddy and Traefik, with the configurations of docs/guides/proxies.md."""

import os
import pathlib
import re
import subprocess
import sys

from common import run, running, say, until

GUIDE = pathlib.Path(__file__).parents[3] / "docs/guides/proxies.md"
ADDRESS = "127.0.0.1:15379"


def write_from_guide(language, file):
    text = re.search(f"```{language}\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    for number, endpoint in enumerate(sys.argv[1].split(","), 1):
        text = text.replace(f"10.0.0.{number}:2379", endpoint)
    pathlib.Path(file).write_text(text.replace("127.0.0.1:2379", ADDRESS))


def use_etcdctl(proxy):
    until(f"{proxy} forwards a write", lambda: run("etcdctl", "put", proxy, "1"))
    assert run("etcdctl", "get", proxy, "--print-value-only") == "1\n"
    assert run("etcdctl", "txn", text=f'value("{proxy}") = "1"\n\nput {proxy} 2\n\n\n').startswith("SUCCESS")
    with running(f"{proxy}.watched", "etcdctl", "watch", proxy):
        watched = pathlib.Path(f"{proxy}.watched")
        until("a watch gets a change", lambda: run("etcdctl", "put", proxy, "seen") and "seen" in watched.read_text())
    lease = run("etcdctl", "lease", "grant", "60").split()[1]
    run("etcdctl", "lease", "keep-alive", "--once", lease)
    assert run("etcdctl", "lock", "lock", "echo", "mine") == "mine\n"
    refused = subprocess.run(["etcdctl", "lease", "revoke", "7"], capture_output=True, text=True)
    assert "lease not found" in refused.stderr, refused.stderr
    say(f"etcdctl works through {proxy}")


os.environ |= {"ETCDCTL_ENDPOINTS": ADDRESS, "XDG_CONFIG_HOME": os.getcwd(), "XDG_DATA_HOME": os.getcwd()}
write_from_guide("caddyfile", "Caddyfile")
with running("caddy.log", "caddy", "run"):
    use_etcdctl("caddy")
write_from_guide("yaml", "etcd.yaml")
with running(
    "traefik.log", "traefik", "--providers.file.filename=etcd.yaml", f"--entrypoints.etcd.address={ADDRESS}",
    "--global.checknewversion=false",
):
    use_etcdctl("traefik")
