"""`kubeadm init` with Quorate as its external etcd, by docs/guides/kubeadm.md.

The images are built from the programs in $PATH. The caller provides new network, mount and process namespaces. The kubelet
changes some kernel settings, so use a disposable machine.
"""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys

from cluster import HUB, Cluster, ip
from common import run, running, say, until, wait

quorate = sys.argv[1]
VERSION = run("kubeadm", "version", "-o", "short").strip()
PKI = "/etc/kubernetes/pki"
ADDRESSES = [f"10.78.0.{number}" for number in (1, 2, 3)]
PAUSE = "quorate.test/pause:1"


def write_documents(name, *documents):
    pathlib.Path(name).write_text("\n---\n".join(map(json.dumps, documents)))


def of_kubeadm(kind, **fields):
    return {"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": kind, **fields}


def build_images():
    names = {f"quorate.test/{it}:{VERSION}": it for it in ("kube-apiserver", "kube-controller-manager", "kube-scheduler")}
    names[PAUSE] = "sleep"
    for image, name in names.items():
        program = shutil.which(name)
        # Go's programs may need the dynamic loader, although ldd does not list it for them.
        linked = subprocess.run(["ldd", program, "/bin/sleep"], capture_output=True, text=True).stdout
        run("tar", "-chf", "layer.tar", program, *set(map(os.path.normpath, re.findall(r"(/\S+) \(", linked))))
        changes = [f"--change=ENV PATH={os.path.dirname(program)}", '--change=ENTRYPOINT ["sleep", "1d"]']
        run("docker", "import", *changes, "layer.tar", image)
    run("docker", "save", "--output=images.tar", *names)
    run("docker", "image", "rm", *names)


def create_certificates():
    write_documents(
        "certs.yaml",
        of_kubeadm("InitConfiguration", localAPIEndpoint={"advertiseAddress": HUB}, nodeRegistration={"name": "node"}),
        of_kubeadm("ClusterConfiguration", kubernetesVersion=VERSION, etcd={"local": {"serverCertSANs": ADDRESSES}}),
    )
    for name in ("etcd-ca", "etcd-server", "apiserver-etcd-client"):
        run("kubeadm", "init", "phase", "certs", name, "--config=certs.yaml")


def start_containerd(stack):
    pathlib.Path("containerd.toml").write_text(f"""version = 2
root = "{os.getcwd()}/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
containerd.snapshotter = "native"
""")
    stack.enter_context(running("containerd.log", "containerd", "--config=containerd.toml"))
    until("the images are loaded", lambda: run("ctr", "-n=k8s.io", "images", "import", "--snapshotter=native", "images.tar"))


def init(stack):
    external = {
        "endpoints": [f"https://{it}:2379" for it in ADDRESSES],
        "caFile": f"{PKI}/etcd/ca.crt",
        "certFile": f"{PKI}/apiserver-etcd-client.crt",
        "keyFile": f"{PKI}/apiserver-etcd-client.key",
    }
    registration = {"name": "node", "imagePullPolicy": "Never"}
    write_documents(
        "kubeadm.yaml",
        of_kubeadm("InitConfiguration", localAPIEndpoint={"advertiseAddress": HUB}, nodeRegistration=registration),
        of_kubeadm("ClusterConfiguration", kubernetesVersion=VERSION, imageRepository="quorate.test", etcd={"external": external}),
        {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "cgroupDriver": "cgroupfs",
            "cgroupsPerQOS": False,
            "failSwapOn": False,
            "evictionHard": {"memory.available": "10Mi"},
            "imageGCHighThresholdPercent": 100,
            "makeIPTablesUtilChains": False,
            "featureGates": {"KubeletInUserNamespace": True},
        },
    )
    kubeadm = stack.enter_context(running("kubeadm.log", "kubeadm", "init", "--config=kubeadm.yaml"))
    log = pathlib.Path("kubeadm.log")
    until("kubeadm waits for the kubelet", lambda: "[wait-control-plane]" in log.read_text() or kubeadm.poll())
    # There is no systemd that could start the kubelet.
    stack.enter_context(running(
        "kubelet.log", "kubelet", "--config=/var/lib/kubelet/config.yaml", "--kubeconfig=/etc/kubernetes/kubelet.conf",
        "--hostname-override=node", f"--node-ip={HUB}", "--enforce-node-allocatable=",
    ))
    assert kubeadm.wait(300) == 0, log.read_text()
    say("kubeadm init has completed")


def kubectl(*words):
    return run("kubectl", "--kubeconfig=/etc/kubernetes/admin.conf", "--cache-dir=cache", *words)


build_images()
for directory in ("/run", "/var/log", "/var/lib/kubelet", "/etc/kubernetes"):
    os.makedirs(directory, exist_ok=True)
    run("mount", "-t", "tmpfs", "none", directory)
run("mount", "--make-rshared", "/")
pathlib.Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
os.environ["no_proxy"] = os.environ["NO_PROXY"] = "*"
create_certificates()
files = [f"--etcd-cert={PKI}/etcd/server.crt", f"--etcd-key={PKI}/etcd/server.key", f"--etcd-ca={PKI}/etcd/ca.crt"]
with Cluster(quorate, *files) as cluster:
    ip("route add default dev bridge")
    cluster.coordinator()
    start_containerd(cluster)
    init(cluster)
    cluster.coordinator().process.kill()
    spec = json.dumps({"spec": {"hostNetwork": True, "tolerations": [{"operator": "Exists"}]}})
    until("a pod is created", lambda: kubectl("run", "probe", f"--image={PAUSE}", f"--overrides={spec}"))
    wait("the coordinator was killed, and a new pod runs", lambda: "Running" in kubectl("get", "pod", "probe"))
