"""A Kubernetes control plane with 10,000 objects moves from etcd to Quorate, loses all disks, and moves back.

There is no kubelet, so pods are scheduled but never run.
"""

import concurrent.futures
import contextlib
import json
import os
import shutil
import sys
import time
import types

from cluster import Cluster
from common import etcd, rehearse, run, running, say, until, wait
from kubernetes_client import SHOP, ApiServer, config, deployment, write_credentials

quorate = sys.argv[1]
EVENTS = "/api/v1/namespaces/shop/events"
KINDS = "configmaps,namespaces,serviceaccounts,clusterroles,deployments,replicasets,pods,nodes"


@contextlib.contextmanager
def serving(*endpoints):
    api = ApiServer(6443, [types.SimpleNamespace(endpoint=it) for it in endpoints])
    with api.running("--event-ttl=40s"):
        until("the API server is ready", api.is_ready)
        yield api


@contextlib.contextmanager
def controllers():
    # With an election, they would exit while the API server is down, and so forget their revisions.
    options = ["--kubeconfig=kubeconfig-6443", "--secure-port=0", "--leader-elect=false"]
    with (
        running("controllers.log", "kube-controller-manager", *options, "--controllers=*,-nodelifecycle") as manager,
        running("scheduler.log", "kube-scheduler", *options) as scheduler,
    ):
        yield
        assert manager.poll() is None and scheduler.poll() is None, "a controller has ended"


def populate(api):
    api.kubectl("create", "namespace", "shop")
    api.kubectl("create", "clusterrole", "long" * 1000, "--verb=get", "--resource=pods")
    room = {"cpu": "8", "memory": "8Gi", "pods": "100"}
    api.call("POST", "/api/v1/nodes", {"metadata": {"name": "node"}, "status": {"capacity": room}})
    api.kubectl("taint", "node", "node", "node.kubernetes.io/not-ready-")
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: api.call("POST", SHOP, config(f"c{number}")), range(10_000)))


def schedule(api, pods, when):
    api.apply(deployment(pods))
    placed = "/api/v1/namespaces/shop/pods?fieldSelector=spec.nodeName=node"
    wait(f"{when}, new pods are scheduled", lambda: len(api.get(placed)["items"]) == pods, timeout=180)
    status = "/apis/apps/v1/namespaces/shop/deployments/web"
    until("the deployment has counted them", lambda: api.get(status)["status"].get("replicas") == pods, timeout=180)


def objects(api):
    items = json.loads(api.kubectl("get", KINDS, "-A", "-o", "json"))["items"]
    for item in items:
        del item["metadata"]["resourceVersion"]
    return {item["metadata"]["uid"]: item for item in items}


def leave(api, name):
    """Changes objects after the rehearsal, and returns all objects."""
    api.call("DELETE", f"{SHOP}/{name}")
    api.set(f"{SHOP}/c0", name)
    before = objects(api)
    api.call("POST", EVENTS, {"metadata": {"name": name}, "involvedObject": {"namespace": "shop"}})
    return before


def arrive(api, name, before, pods, when):
    api.get(f"{EVENTS}/{name}")
    after = objects(api)
    different = [(before.get(uid), after.get(uid)) for uid in before | after if before.get(uid) != after.get(uid)]
    assert not different, different[:2]
    say(f"{when}, all {len(after)} objects are the same")
    schedule(api, pods, when)
    wait("an older event has expired", lambda: not api.get(f"{EVENTS}?fieldSelector=metadata.name={name}")["items"])


def copy(*command):
    begin = time.monotonic()
    report = json.loads(run(*command, "--overwrite", "--json"))
    say(f"{command[1]} wrote {report['written']} of {report['keys']} keys in {time.monotonic() - begin:.1f} s")


def lose_all_disks(cluster, api):
    before = objects(api)
    # The archive most likely lacks this object. The API server's cache must then forget it too.
    api.call("POST", SHOP, config("last"))
    for machine in cluster.machines:
        machine.process.kill()
        machine.process.wait()
    for machine in cluster.machines:
        shutil.rmtree(f"data-{machine.address}")
        cluster.start(machine)
    run(quorate, "recover", "--yes", *cluster.servers.split(","))
    stored = int(run(quorate, "list", "/registry/configmaps/shop/last", "--count"))
    cached = f"{SHOP}?resourceVersion=0&fieldSelector=metadata.name=last"
    wait(f"the recovery has lost {1 - stored} object, and the cache agrees", lambda: len(api.get(cached)["items"]) == stored)
    after = until("the API server lists all kinds", lambda: objects(api))
    assert all(after[uid] == item for uid, item in before.items() if item["kind"] == "ConfigMap")
    until("the API server is ready", api.is_ready)
    schedule(api, 9, "after the recovery")


write_credentials()
os.mkdir("archive")
os.environ["QUORATE_ARCHIVE_KEY"] = "none"
with Cluster(quorate, f"--archive=file://{os.getcwd()}/archive") as cluster, etcd("old", 2379) as old:
    os.environ["QUORATE_SERVER"] = cluster.servers
    cluster.coordinator()
    with contextlib.ExitStack() as stack:
        with serving(f"http://{old}") as api:
            stack.enter_context(controllers())
            populate(api)
            schedule(api, 3, "on etcd")
            rehearse(quorate, "import", "--from-etcd", old)
            before = leave(api, "c1")
        copy(quorate, "import", "--from-etcd", old)
        with serving(*(machine.endpoint for machine in cluster.machines)) as api:
            arrive(api, "c1", before, 6, "on Quorate")
            lose_all_disks(cluster, api)
            new = cluster.enter_context(etcd("new", 2389))
            rehearse(quorate, "export", "--to-etcd", new)
            before = leave(api, "c2")
    copy(quorate, "export", "--to-etcd", new)
    # etcd 3.4 cannot raise its revision, so the controllers restart too.
    with serving(f"http://{new}") as api, controllers():
        arrive(api, "c2", before, 12, "back on etcd")
