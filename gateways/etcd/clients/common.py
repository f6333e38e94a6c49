"""Helpers for the tests of the programs that keep their state in etcd."""

import contextlib
import http.client
import json
import pathlib
import ssl
import subprocess
import sys
import time

CLIENT = pathlib.Path(sys.argv[0]).stem.removesuffix("_client")
# The exceptions that a call raises if the server is unreachable or rejects the call.
FAILURES = (AssertionError, OSError, http.client.HTTPException)


def say(text):
    print(f"{CLIENT}: {text}", flush=True)


def until(what, condition, timeout=90):
    """Polls the condition, and returns its first true result. A failed call counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        trouble = "not yet"
        try:
            if result := condition():
                return result
        except FAILURES as error:
            trouble = error
        assert time.monotonic() < deadline, f"after {timeout} s still not: {what}: {trouble}"
        time.sleep(0.2)


def wait(what, condition, timeout=90):
    """Like `until`, but also prints how long the wait took."""
    begin = time.monotonic()
    result = until(what, condition, timeout)
    say(f"{what} after {time.monotonic() - begin:.1f} s")
    return result


def run(*command, text=None):
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}"
    return done.stdout


@contextlib.contextmanager
def running(log, *command):
    """A process that is killed at the end of the block."""
    with open(log, "a") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def request(method, url, body=None, headers=None, timeout=60):
    """Sends JSON, and returns the response unread, whatever its status. Certificates are not checked."""
    scheme, _, address, path = url.split("/", 3)
    if scheme == "https:":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(address, timeout=timeout, context=context)
    else:
        connection = http.client.HTTPConnection(address, timeout=timeout)
    headers = {"Content-Type": "application/json", "Connection": "close", **(headers or {})}
    connection.request(method, f"/{path}", None if body is None else json.dumps(body), headers)
    return connection.getresponse()


def call(method, url, body=None, headers=None, timeout=60):
    """Returns the JSON of a response, which must be a success."""
    with request(method, url, body, headers, timeout) as response:
        text = response.read()
    assert response.status < 300, f"{method} {url}: {response.status} {text[:500]}"
    return json.loads(text or "null")


def coordinator_pid(quorate, servers):
    """Waits until the cluster is healthy, and so tolerates the failure of the coordinator."""
    status = until("Quorate is healthy", lambda: run(quorate, "status", "--server", servers, "-o", "json"))
    return next(node["pid"] for node in json.loads(status)["nodes"] if node["role"] == "coordinator")


@contextlib.contextmanager
def etcd(name, port):
    """A new etcd of one member. Yields its address."""
    url = f"http://127.0.0.1:{port}"
    with running(
        f"{name}.log", "etcd", f"--data-dir={name}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}",
        f"--listen-peer-urls=http://127.0.0.1:{port + 1}",
    ):
        until("etcd is healthy", lambda: call("GET", f"{url}/health"))
        yield f"127.0.0.1:{port}"


def rehearse(*command):
    """Copies keys while their clients run. The exit code 7 says that the copy is outdated."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode in (0, 7), done.stderr
