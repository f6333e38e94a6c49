// The examples from the documentation of etcd3: keys, a transaction, a lease, a lock, an election, and a watch.
const assert = require("node:assert");
const { Etcd3 } = require("etcd3");

async function main() {
  const client = new Etcd3({ hosts: process.argv[2] });
  await client.put("js/foo").value("bar");
  assert.equal(await client.get("js/foo").string(), "bar");
  await client.put("js/foo2").value("7");
  assert.deepEqual(await client.getAll().prefix("js/").strings(), { "js/foo": "bar", "js/foo2": "7" });
  assert.equal(await client.getAll().prefix("js/").count(), 2);

  const done = await client
    .if("js/foo", "Value", "==", "bar")
    .then(client.put("js/foo").value("baz"))
    .else(client.put("js/foo").value("never"))
    .commit();
  assert.ok(done.succeeded);
  assert.equal(await client.get("js/foo").string(), "baz");

  const lease = client.lease(10);
  await lease.put("js/lease").value("kept");
  await lease.revoke();
  assert.equal(await client.get("js/lease").string(), null);

  await client.lock("js-lock").do(() => client.put("js/locked").value("1"));

  const watcher = await client.watch().key("js/watched").create();
  const seen = new Promise((resolve) => watcher.on("put", resolve));
  await client.put("js/watched").value("now");
  assert.equal((await seen).value.toString(), "now");
  await watcher.cancel();

  const election = client.election("js-election", 10);
  const campaign = election.campaign("me");
  await new Promise((resolve, reject) => {
    campaign.on("elected", resolve);
    campaign.on("error", reject);
  });
  assert.equal(await election.leader(), "me");
  await campaign.resign();

  await client.delete().prefix("js/");
  assert.equal(await client.getAll().prefix("js/").count(), 0);
  client.close();
  console.log("etcd3: keys, transactions, leases, locks, elections and watches");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
