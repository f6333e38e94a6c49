"""Kubernetes' API server and its controllers, which keep their state in Quorate.

Objects of many kinds are created, listed in pages, watched, changed with conditions and deleted. A deployment gets its
replica set and pods. Then the coordinator of Quorate is killed in the middle of it all.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time

quorate, endpoints, servers, binaries, directory = sys.argv[1:]
home = pathlib.Path(directory)
home.mkdir()
PORT = 16443
(home / "tokens").write_text("secret,admin,1,system:masters\n")
subprocess.run(["openssl", "genrsa", "-out", home / "accounts.key", "2048"], check=True, capture_output=True)
kubeconfig = home / "kubeconfig"
kubeconfig.write_text(json.dumps({
    "apiVersion": "v1",
    "kind": "Config",
    "clusters": [{
        "name": "tried",
        "cluster": {"server": f"https://127.0.0.1:{PORT}", "insecure-skip-tls-verify": True},
    }],
    "users": [{"name": "admin", "user": {"token": "secret"}}],
    "contexts": [{"name": "tried", "context": {"cluster": "tried", "user": "admin"}}],
    "current-context": "tried",
}))


KUBECTL = [f"{binaries}/kubectl", f"--kubeconfig={kubeconfig}"]


def start(program, *flags):
    log = open(home / f"{program}.log", "w")
    return subprocess.Popen([f"{binaries}/{program}", *flags], stdout=log, stderr=log, cwd=home)


def kubectl(*words, text=None):
    done = subprocess.run([*KUBECTL, *words], input=text, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"kubectl {' '.join(words)}: {done.stderr}"
    return done.stdout


def get(*words):
    return json.loads(kubectl("get", *words, "-o", "json"))


def apply(*objects):
    kubectl("apply", "-f", "-", text=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def wait(what, condition, timeout=90):
    begin = time.monotonic()
    while True:
        try:
            if condition():
                break
        except AssertionError as error:
            trouble = error
        else:
            trouble = "not yet"
        assert time.monotonic() < begin + timeout, f"after {timeout} s still not: {what}: {trouble}"
        time.sleep(0.2)
    print(f"kubernetes: {what} after {time.monotonic() - begin:.1f} s", flush=True)


def deployment(name, replicas):
    labels = {"app": name}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "namespace": "shop"},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "none"}]}},
        },
    }


def config(number, value):
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": f"c{number:04}", "namespace": "shop"},
        "data": {"value": str(value)},
    }


def pods(app):
    return [pod["metadata"]["name"] for pod in get("pods", "-n", "shop", "-l", f"app={app}")["items"]]


processes = [start(
    "kube-apiserver",
    f"--etcd-servers={','.join('http://' + endpoint for endpoint in endpoints.split(','))}",
    "--etcd-compaction-interval=10s",
    f"--secure-port={PORT}",
    "--bind-address=127.0.0.1",
    f"--cert-dir={home}/certs",
    f"--token-auth-file={home}/tokens",
    "--authorization-mode=RBAC",
    "--service-cluster-ip-range=10.96.0.0/24",
    "--service-account-issuer=tried",
    f"--service-account-key-file={home}/accounts.key",
    f"--service-account-signing-key-file={home}/accounts.key",
)]
try:
    wait("the API server is ready", lambda: kubectl("get", "--raw", "/readyz") == "ok")
    processes.append(start(
        "kube-controller-manager",
        f"--kubeconfig={kubeconfig}",
        f"--service-account-private-key-file={home}/accounts.key",
        "--use-service-account-credentials",
        "--bind-address=127.0.0.1",
    ))
    kubectl("create", "namespace", "shop")
    wait("a namespace has its service account", lambda: get("serviceaccounts", "-n", "shop")["items"])

    # Pages of a list come from the revision of the first page.
    apply(*[config(number, 0) for number in range(250)])
    assert len(kubectl("get", "configmaps", "-n", "shop", "-o", "name", "--chunk-size=20").split()) >= 250
    first = json.loads(kubectl("get", "--raw", "/api/v1/namespaces/shop/configmaps?limit=100"))
    kubectl("delete", "configmap", "c0200", "-n", "shop")
    more = first["metadata"]["continue"]
    second = json.loads(kubectl("get", "--raw", f"/api/v1/namespaces/shop/configmaps?limit=500&continue={more}"))
    names = [item["metadata"]["name"] for page in (first, second) for item in page["items"]]
    assert "c0200" in names and len(names) == len(set(names)), names
    assert second["metadata"]["resourceVersion"] == first["metadata"]["resourceVersion"]

    # A change with an old version is refused.
    old = get("configmap", "c0001", "-n", "shop")
    kubectl("annotate", "configmap", "c0001", "-n", "shop", "seen=yes")
    try:
        kubectl("replace", "-f", "-", text=json.dumps(old))
        raise SystemExit("an old version was written")
    except AssertionError as error:
        assert "Conflict" in str(error) or "modified" in str(error), error
    print("kubernetes: pages of a list belong together, and an old version is refused")

    apply(deployment("web", 5))
    wait("a deployment has its pods", lambda: len(pods("web")) == 5)
    kubectl("delete", "pod", "-n", "shop", pods("web")[0], "--force", "--grace-period=0")
    wait("a deleted pod is replaced", lambda: len(pods("web")) == 5)

    kubectl("create", "-f", "-", text=json.dumps({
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
    }))
    cat = {"apiVersion": "pets.example.com/v1", "kind": "Cat", "metadata": {"name": "tom", "namespace": "shop"}}
    wait("a custom resource is served", lambda: apply(cat) or get("cats", "-n", "shop")["items"])

    status = json.loads(subprocess.check_output([quorate, "status", "--server", servers, "-o", "json"]))
    coordinator = next(node for node in status["nodes"] if node["role"] == "coordinator")
    watch = ["get", "configmap", "c0000", "-n", "shop", "--watch", "-o", "jsonpath={.data.value}{'\\n'}"]
    watching = subprocess.Popen([*KUBECTL, *watch], stdout=subprocess.PIPE, text=True)
    assert watching.stdout.readline() == "0\n"
    os.kill(coordinator["pid"], signal.SIGKILL)
    slowest = 0
    for value in range(1, 101):
        begin = time.monotonic()
        apply(config(0, value))
        slowest = max(slowest, time.monotonic() - begin)
    seen = [int(watching.stdout.readline()) for _ in range(100)]
    watching.terminate()
    assert seen == list(range(1, 101)), seen
    print(f"kubernetes: the coordinator was killed, and all of 100 changes were made and watched, "
          f"the slowest in {slowest:.1f} s")
    apply(deployment("web", 8))
    wait("the controllers still work", lambda: len(pods("web")) == 8)

    # The watches must survive a compaction, so wait for longer than its interval.
    time.sleep(25)
    assert all(process.poll() is None for process in processes), "a program of Kubernetes ended"
    kubectl("delete", "namespace", "shop")
    assert "shop" not in kubectl("get", "namespaces", "-o", "name")
    print("kubernetes: a deleted namespace takes everything in it along")
finally:
    for process in reversed(processes):
        process.terminate()
    for process in processes:
        process.wait()
