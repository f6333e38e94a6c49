"""Traefik takes its routes from Quorate, and follows their changes, also after the coordinator was killed."""

import os
import signal
import sys

from common import coordinator_pid, request, run, running, wait

quorate, endpoints, servers = sys.argv[1:]
ADDRESS = "127.0.0.1:15380"


def status(name):
    with request("GET", f"http://{ADDRESS}/{name}") as response:
        return response.status


def add(name):
    run("etcdctl", "put", f"traefik/http/routers/{name}/rule", f"Path(`/{name}`)")
    run("etcdctl", "put", f"traefik/http/routers/{name}/service", "ping@internal")


def follows_changes(name):
    assert status(name) == 404
    add(name)
    wait(f"the route {name} is served", lambda: status(name) == 200)
    run("etcdctl", "del", "--prefix", f"traefik/http/routers/{name}/")
    wait("it is deleted", lambda: status(name) == 404)


add("first")
with running(
    "traefik.log", "traefik", f"--providers.etcd.endpoints={endpoints}", f"--entrypoints.web.address={ADDRESS}",
    "--ping.manualrouting", "--global.checknewversion=false",
):
    wait("the first route is served", lambda: status("first") == 200)
    follows_changes("before-the-kill")
    os.kill(coordinator_pid(quorate, servers), signal.SIGKILL)
    follows_changes("after-the-kill")
