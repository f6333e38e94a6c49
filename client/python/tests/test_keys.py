"""The operations, the logins and the README, without faults."""

import os
import re
from datetime import timedelta
from pathlib import Path
from unittest import mock

import httpx
import pytest
from cluster import PASSWORD, URLS, Cluster, wait_until

from quorate import Client, ConditionFailed, Forbidden, Invalid, NotFound, Unauthenticated
from quorate.data import now


def test_the_readme_works_as_written(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_URL", ",".join(URLS))
    monkeypatch.setenv("QUORATE_USER", "shop-1")
    monkeypatch.setenv("QUORATE_PASSWORD", PASSWORD)
    monkeypatch.setenv("QUORATE_CA", str(cluster.directory / "quorate-certs/ca.pem"))
    blocks = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[1] / "README.md").read_text(), re.DOTALL)
    assert len(blocks) == 3
    exec("".join(blocks), {})
    assert cluster.root("read", "shop/version").strip() == "7"


@pytest.mark.parametrize("key", ["shop/a b+c&d=%2F?#", "shop/../x//y/.", "shop/ü\n", "shop/\udcff"])
def test_any_key_and_value_comes_back_unchanged(db: Client, key: str) -> None:
    with db.watch(key) as changes:
        for value in [b"", b"\xff\x00", "a\u2028b\x85\r\nc".encode(), b"x" * 500_000]:
            revision = db.write(key, value, ttl=timedelta(hours=1))
            record = db.read_record(key)
            assert record and (record.raw, record.revision) == (value, revision)
            assert db.list("shop/") == [record]
            change = next(changes)
            assert (change.key, change.raw, change.user) == (key, value, "shop-1")
            assert db.history(key)[-1] == change
    assert 3500 < (db.ttl(key) or 0) <= 3600
    db.keep(key)
    assert db.ttl(key) is None
    assert [db.delete(key), db.delete(key), db.read(key)] == [True, False, None]
    with pytest.raises(NotFound):
        db.expire(key, 1)


def test_conditions_decide(db: Client) -> None:
    first = db.write("shop/k", "1", if_absent=True)
    second = db.write("shop/k", "2", if_revision=first, if_value="1")
    with pytest.raises(ConditionFailed):
        db.write("shop/k", "3", if_absent=True)
    with pytest.raises(ConditionFailed):
        db.write("shop/k", "3", if_revision=first)
    with pytest.raises(ConditionFailed):
        db.delete("shop/k", if_value="1")
    assert [db.read("shop/k", at=first), db.read("shop/k")] == ["1", "2"]
    assert db.delete("shop/k", if_revision=second)


def test_a_transaction_takes_the_types_of_a_write(db: Client) -> None:
    with db.lease() as lease:
        db.txn(
            then=[{"write": {"key": "shop/a", "value": b"\xff", "lease": lease}}, {"add": {"key": "shop/b", "ttl": 60}}]
        )
        assert [record.raw for record in db.list("shop/")] == [b"\xff", b"1"]
    assert db.read("shop/a") is None and db.ttl("shop/b")


def test_a_list_and_an_initial_watch_have_all_pages(db: Client) -> None:
    keys = [f"shop/{number:04}" for number in range(2100)]
    for start in range(0, len(keys), 100):
        db.txn(then=[{"write": {"key": key, "value": ""}} for key in keys[start : start + 100]])
    assert [record.key for record in db.list("shop/")] == keys
    assert len(db.list("shop/", limit=1500)) == 1500
    changes = db.watch(prefix="shop/", initial=True)
    assert db.delete_all("shop/") == len(keys)
    assert [next(changes).key for _ in keys] == keys
    # Resume in the middle of one revision.
    assert [next(changes).key for _ in keys[:7]] == keys[:7]
    resumed = db.watch(prefix="shop/", after=changes.position)
    assert [next(resumed).key for _ in keys[7:]] == keys[7:]
    with pytest.warns(UserWarning, match="may read"):
        db.list()


def test_a_denial_names_a_command_that_grants_the_permission(cluster: Cluster, db: Client) -> None:
    with pytest.raises(Forbidden) as denied:
        db.lock("other/job")
    command = str(denied.value).split("`")[1]
    assert command == "quorate role allow shop locks/other/job/"
    cluster.root(*command.split()[1:])
    db.lock("other/job").unlock()


def test_wrong_logins_and_certificates_fail_at_once(cluster: Cluster) -> None:
    with pytest.raises(Unauthenticated):
        cluster.client(password="wrong").write("shop/k", "v")
    with pytest.raises(Invalid, match=r"ca\.pem"):
        cluster.client(ca=None).write("shop/k", "v")
    with pytest.raises(Invalid, match="must look like"):
        Client("10.78.0.1:4780")


def test_a_certificate_logs_in_until_it_expires(cluster: Cluster) -> None:
    cluster.root("certs", "issue", "--client", "shop-1", "--ttl", "4s")
    db = Client(URLS, tls=cluster.directory / "quorate-certs/shop-1")
    assert db.whoami()["user"] == "shop-1"

    def is_refused() -> bool:
        try:
            db.read("shop/k")
        except (Invalid, Unauthenticated):
            return True
        return False

    wait_until("the certificate has expired", is_refused)
    with pytest.raises(Invalid, match="expired"):
        db.write("shop/k", "v")


def test_an_ended_token_is_replaced_also_in_a_watch(cluster: Cluster, db: Client) -> None:
    changes = db.watch("shop/k")
    # Setting the same password again ends all tokens.
    cluster.root("user", "passwd", "shop-1")
    db.write("shop/k", "v")
    assert next(changes).value == "v"


def test_a_valid_token_is_kept_if_no_machine_issues_a_new_one(db: Client) -> None:
    def refuse_tokens(pool: httpx.Client, request: httpx.Request, *, stream: bool) -> httpx.Response:
        if request.url.path == "/v1/token":
            raise httpx.ConnectError("the machine is full")
        return send(pool, request, stream=stream)

    db.write("shop/k", "v")
    send, machines = httpx.Client.send, db._machines
    machines._token = (machines._token[0], now())
    with mock.patch.object(httpx.Client, "send", refuse_tokens):
        assert db.read("shop/k")


def test_a_given_token_is_used_until_it_expires(cluster: Cluster) -> None:
    url = f"{URLS[0]}/v1/token"
    token = httpx.post(url, json={"ttl": "2s"}, auth=("shop-1", PASSWORD), verify=False, trust_env=False).json()
    changes = cluster.client(user=None, password=None, token=token["token"] + "\n").watch("shop/k", timeout=30)
    with pytest.raises(Unauthenticated):
        next(changes)


def test_a_forked_process_shares_no_connection_lock_or_watch(db: Client) -> None:
    changes = db.watch("shop/count", timeout=30)
    with db.lock("shop/fork") as lock:
        child = os.fork()
        if not child:
            status = 1
            try:
                with pytest.raises(Invalid):
                    next(changes)
                db.add("shop/count")
                db.close()
                status = 0
            finally:
                os._exit(status)
        assert os.waitpid(child, 0)[1] == 0
        # This would fail on a TLS connection that the child has used.
        assert db.add("shop/count", require=lock) == 2
    assert [next(changes).value, next(changes).value] == ["1", "2"]
