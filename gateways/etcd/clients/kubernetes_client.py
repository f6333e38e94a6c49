"""Kubernetes' API server and its controllers, which keep their state in Quorate.

Objects of many kinds are created, listed in pages, watched, changed with conditions and deleted. A deployment gets its
replica set and pods. The test then kills Quorate's coordinator, partitions it, and stores over 128 MiB of Secrets.
"""

import base64
import contextlib
import json
import pathlib
import random
import secrets
import sys
import threading
import time

from cluster import HUB, Cluster
from common import FAILURES, call, request, run, running, say, until, wait

TOKEN = secrets.token_hex()
SHOP = "/api/v1/namespaces/shop/configmaps"


class ApiServer:
    """An API server that uses these machines of Quorate. It runs until the end of the `with` block."""

    def __init__(self, port, machines):
        self.port = port
        self.machines = machines
        self.url = f"https://127.0.0.1:{port}"
        self.headers = {"Authorization": f"Bearer {TOKEN}"}
        self.kubeconfig = pathlib.Path(f"kubeconfig-{port}")
        self.kubeconfig.write_text(json.dumps({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "tried", "cluster": {"server": self.url, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "contexts": [{"name": "tried", "context": {"cluster": "tried", "user": "admin", "namespace": "shop"}}],
            "current-context": "tried",
        }))

    @contextlib.contextmanager
    def running(self, *options):
        with running(
            f"kube-apiserver-{self.port}.log",
            "kube-apiserver",
            f"--etcd-servers={','.join(machine.endpoint for machine in self.machines)}",
            "--etcd-compaction-interval=10s",
            f"--secure-port={self.port}",
            "--bind-address=127.0.0.1",
            f"--advertise-address={HUB}",
            f"--cert-dir=certs-{self.port}",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=tried",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            *options,
        ) as process:
            yield
            assert process.poll() is None, "the API server has ended"

    def kubectl(self, *words, text=None):
        return run("kubectl", f"--kubeconfig={self.kubeconfig}", "--cache-dir=cache", *words, text=text)

    def apply(self, *objects):
        return self.kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def call(self, method, path, body=None):
        return call(method, self.url + path, body, self.headers)

    def get(self, path):
        return self.call("GET", path)

    def refuses(self, path):
        try:
            with request("GET", self.url + path, headers=self.headers) as response:
                return response.status == 429 or response.status >= 500
        except ConnectionResetError:
            # The API server ends some timed-out requests this way.
            return True

    def is_ready(self):
        with request("GET", f"{self.url}/readyz", headers=self.headers) as response:
            assert response.status == 200, [line for line in response if line.startswith(b"[-]")]
        return True

    def set(self, path, value):
        """Sets the value of a ConfigMap. The call is idempotent."""
        headers = {**self.headers, "Content-Type": "application/merge-patch+json"}
        return call("PATCH", self.url + path, {"data": {"value": str(value)}}, headers)

    def pods(self):
        return self.kubectl("get", "pods", "-l", "app=web", "-o", "name").split()


class Watch:
    """Collects the values of a ConfigMap, starting with the present one."""

    def __init__(self, api, path):
        collection, name = path.rsplit("/", 1)
        url = f"{api.url}{collection}?watch=1&resourceVersion=0&fieldSelector=metadata.name={name}"
        self.response = request("GET", url, headers=api.headers, timeout=None)
        assert self.response.status == 200, self.response.read()
        self.values = []
        self.thread = threading.Thread(target=self.read, daemon=True)
        self.thread.start()
        until("a watch has its first value", lambda: self.values)

    def read(self):
        with contextlib.suppress(*FAILURES):
            for event in map(json.loads, self.response):
                if event["type"] != "ERROR":
                    self.values.append(int(event["object"]["data"]["value"]))

    def has_ended(self):
        return not self.thread.is_alive()

    def expect(self, values):
        until(f"a watch sees {values[-1]}", lambda: values[-1] in self.values or self.has_ended())
        assert self.values == list(values), f"the watch saw {self.values}; ended: {self.has_ended()}"


def deployment(replicas):
    labels = {"app": "web"}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}},
        },
    }


def config(name):
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"value": "0"}}


def lists_and_conditions(api):
    api.apply(*[config(f"c{number:04}") for number in range(250)])
    assert len(api.kubectl("get", "configmaps", "-o", "name", "--chunk-size=20").split()) >= 250
    # Pages of a list come from the revision of the first page.
    first = api.get(f"{SHOP}?limit=100")
    api.call("DELETE", f"{SHOP}/c0200")
    second = api.get(f"{SHOP}?limit=500&continue={first['metadata']['continue']}")
    names = [item["metadata"]["name"] for page in (first, second) for item in page["items"]]
    assert "c0200" in names and len(names) == len(set(names)), names
    assert second["metadata"]["resourceVersion"] == first["metadata"]["resourceVersion"]

    old = api.get(f"{SHOP}/c0001")
    api.kubectl("annotate", "configmap", "c0001", "seen=yes")
    with request("PUT", f"{api.url}{SHOP}/c0001", old, api.headers) as response:
        assert response.status == 409, f"an old version was not refused: {response.read()}"
    say("pages of a list belong together, and an old version is refused")


def controllers_and_custom_resources(api):
    api.apply(deployment(5))
    wait("a deployment has its pods", lambda: len(api.pods()) == 5)
    api.kubectl("delete", api.pods()[0], "--force", "--grace-period=0")
    wait("a deleted pod is replaced", lambda: len(api.pods()) == 5)

    api.apply({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "cats.pets.example.com"},
        "spec": {
            "group": "pets.example.com",
            "scope": "Namespaced",
            "names": {"plural": "cats", "singular": "cat", "kind": "Cat"},
            "versions": [{
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }],
        },
    })
    cat = {"apiVersion": "pets.example.com/v1", "kind": "Cat", "metadata": {"name": "tom"}}
    wait("a custom resource is served", lambda: api.apply(cat) and "tom" in api.kubectl("get", "cats"))


def kills_and_compaction(cluster, api):
    path = f"{SHOP}/c0000"
    watch = Watch(api, path)
    revision = api.set(path, 1)["metadata"]["resourceVersion"]
    value = 1
    slowest = 0
    for _ in range(3):
        victim = cluster.coordinator()
        errors = []
        for step in range(50):
            if step == 10:
                # Kill from another thread, so that the kill can hit a write in flight.
                threading.Timer(random.uniform(0, 0.02), victim.process.kill).start()
            value += 1
            begin = time.monotonic()
            try:
                api.set(path, value)
            except FAILURES as error:
                # As with etcd, the write that was sent to the killed machine has no known outcome.
                errors.append(error)
                assert step >= 10 and len(errors) == 1, errors
                api.set(path, value)
            slowest = max(slowest, time.monotonic() - begin)
        victim.process.wait()
        cluster.start(victim)
    watch.expect(range(value + 1))
    say(f"the coordinator was killed 3 times in {value} changes, and a watch saw each once; "
        f"the slowest took {slowest:.1f} s")
    api.apply(deployment(8))
    wait("the controllers still work", lambda: len(api.pods()) == 8)

    def is_compacted():
        query = {"key": base64.b64encode(b"any").decode(), "revision": revision}
        with request("POST", f"{cluster.machines[0].endpoint}/v3/kv/range", query) as response:
            return b"has been compacted" in response.read()

    until("the API server compacts", is_compacted)
    api.set(path, value + 1)
    watch.expect(range(value + 2))
    say("the watch continues after a compaction")


def with_controllers(cluster):
    api = ApiServer(6443, cluster.machines)
    with api.running():
        wait("the API server is ready", api.is_ready)
        with running(
            "kube-controller-manager.log",
            "kube-controller-manager",
            f"--kubeconfig={api.kubeconfig}",
            "--service-account-private-key-file=accounts.key",
            "--use-service-account-credentials",
            "--secure-port=0",
        ) as controllers:
            api.kubectl("create", "namespace", "shop")
            wait("a namespace has its service account", lambda: api.kubectl("get", "serviceaccount", "default"))
            lists_and_conditions(api)
            controllers_and_custom_resources(api)
            kills_and_compaction(cluster, api)
            api.kubectl("delete", "namespace", "shop")
            assert "shop" not in api.kubectl("get", "namespaces", "-o", "name")
            assert not api.get(SHOP)["items"]
            say("a deleted namespace takes everything in it along")
            assert controllers.poll() is None, "the controller manager has ended"


def partition(cluster):
    """One API server uses only the coordinator's machine, as with kubeadm. That machine is cut off from the others."""
    lonely = cluster.coordinator()
    minority = ApiServer(6444, [lonely])
    majority = ApiServer(6445, cluster.others(lonely))
    collection = "/api/v1/namespaces/default/configmaps"
    path = f"{collection}/split"
    # Informers list like this. The API server answers from its cache, for as long as it trusts its watch.
    cached = f"{collection}?resourceVersion=0&fieldSelector=metadata.name=split&timeout=2s"

    def cached_values():
        return [item["data"]["value"] for item in minority.get(cached)["items"]]

    with minority.running(), majority.running():
        wait("two API servers are ready", lambda: minority.is_ready() and majority.is_ready())
        majority.call("POST", collection, config("split"))
        until("the cache has the object", lambda: cached_values() == ["0"])
        cut_watch = Watch(minority, path)
        watch = Watch(majority, path)
        with cluster.cut_off(lonely):
            wait("the coordinator was cut off, and the majority writes", lambda: majority.set(path, 1))
            # After the first "no leader", the API server tries for 30 s to watch again.
            wait("the cut-off API server ends its watches", cut_watch.has_ended)
            wait("it no longer serves its stale cache", lambda: minority.refuses(cached))
            wait("it is not ready", lambda: minority.refuses("/readyz"))
            assert minority.refuses(f"{path}?timeout=2s"), "a read was answered without a majority"
            assert cut_watch.values == [0], cut_watch.values
            majority.set(path, 2)
        wait("the partition has healed, and it is current", lambda: minority.is_ready() and cached_values() == ["2"])
        healed_watch = Watch(minority, path)
        minority.set(path, 3)
        healed_watch.expect([2, 3])
        watch.expect([0, 1, 2, 3])
        say("both API servers see a new change, and the majority's watch has missed none")


def large_secrets(cluster):
    """At its start, the API server reads all Secrets with one range: here 144 MB."""
    collection = "/api/v1/namespaces/default/secrets"
    names = [f"large-{number:03}" for number in range(160)]

    def data(name):
        return {"blob": base64.b64encode(random.Random(name).randbytes(900_000)).decode()}

    api = ApiServer(6443, cluster.machines)
    with api.running():
        until("the API server is ready", api.is_ready)
        for name in names:
            api.call("POST", collection, {"metadata": {"name": name}, "data": data(name)})
    with api.running():
        wait("with 160 Secrets of 900 kB, a restarted API server is ready", api.is_ready)
        items = api.get(collection)["items"]
        assert [item["metadata"]["name"] for item in items] == names
        assert all(item["data"] == data(item["metadata"]["name"]) for item in items), "a Secret has changed"
        say("it lists them all")


def write_credentials():
    pathlib.Path("tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    run("openssl", "genrsa", "-out", "accounts.key", "2048")


def main(parts):
    write_credentials()
    with Cluster(sys.argv[1]) as cluster:
        for part in parts:
            # Each part starts on a healthy cluster.
            cluster.coordinator()
            part(cluster)


if __name__ == "__main__":
    main([with_controllers, partition, large_secrets])
