// MQTT.js, used as its README shows: events, promises, and the options of version 5.

const assert = require("node:assert/strict");
const { on, once } = require("node:events");
const fs = require("node:fs");
const { promisify } = require("node:util");
const mqtt = require("mqtt");

// MQTT.js 4, which Debian 12 ships, has only callbacks.
for (const method of ["publish", "subscribe", "end"]) {
  mqtt.MqttClient.prototype[`${method}Async`] ??= promisify(mqtt.MqttClient.prototype[method]);
}

const ports = process.env.PORTS.split(" ");
const certs = process.env.CERTS;
const read = (name) => fs.readFileSync(`${certs}/${name}.pem`);
const tls = certs ? { ca: read("ca"), cert: read("cert"), key: read("key") } : {};

// Connects a client to the next machine in rotation. `expect` consumes the client's next message.
async function connect(scheme, options) {
  ports.push(ports.shift());
  const client = mqtt.connect(`${scheme}://127.0.0.1:${ports[0]}`, { ...tls, reconnectPeriod: 0, ...options });
  const messages = on(client, "message");
  client.expect = async (...expected) => {
    const [topic, payload, packet] = (await messages.next()).value;
    assert.deepEqual([topic, payload.toString()], expected);
    return packet;
  };
  [{ sessionPresent: client.isResumed }] = await once(client, "connect");
  return client;
}

async function bothVersions(scheme, protocolVersion) {
  const open = (options) => connect(scheme, { protocolVersion, ...options });
  const [sender, receiver] = [await open(), await open()];
  await receiver.subscribeAsync("rooms/#", { qos: 2 });
  for (const qos of [0, 1, 2]) {
    await sender.publishAsync("rooms/hall", "warm", { qos });
    assert.equal((await receiver.expect("rooms/hall", "warm")).qos, qos);
  }
  const long = "x".repeat(300_000);
  await sender.publishAsync("rooms/plan", long, { qos: 1 });
  await receiver.expect("rooms/plan", long);

  await sender.publishAsync("lamp", scheme, { qos: 1, retain: true });
  await receiver.subscribeAsync("lamp");
  assert((await receiver.expect("lamp", scheme)).retain);

  const dying = await open({ will: { topic: "rooms/will", payload: "gone", qos: 1 } });
  dying.stream.destroy();
  await receiver.expect("rooms/will", "gone");

  const properties = { sessionExpiryInterval: 600 };
  const session = { clientId: `sleeper-${scheme}-${protocolVersion}`, clean: false, properties };
  let sleeper = await open(session);
  await sleeper.subscribeAsync("mail", { qos: 2 });
  await sleeper.endAsync();
  const letters = Array.from({ length: 200 }, (_, number) => `${number}`);
  await Promise.all(letters.map((letter) => sender.publishAsync("mail", letter, { qos: 2 })));
  sleeper = await open(session);
  assert(sleeper.isResumed);
  for (const letter of letters) await sleeper.expect("mail", letter);
  await Promise.all([sender, receiver, sleeper].map((client) => client.endAsync()));
}

async function version5(scheme) {
  const sender = await connect(scheme, { protocolVersion: 5, autoAssignTopicAlias: true });
  const receiver = await connect(scheme, { protocolVersion: 5 });
  await receiver.subscribeAsync("tagged", { qos: 1, properties: { subscriptionIdentifier: 7 } });
  // The second message has only the alias of its topic.
  for (const room of ["hall", "attic"]) {
    await sender.publishAsync("tagged", "hi", { qos: 1, properties: { userProperties: { room } } });
    const { properties } = await receiver.expect("tagged", "hi");
    assert.deepEqual([properties.subscriptionIdentifier, properties.userProperties.room], [7, room]);
  }
  await Promise.all([sender.endAsync(), receiver.endAsync()]);
}

async function main() {
  // Node.js also exits if all connections close while a promise is pending.
  process.exitCode = 1;
  const schemes = certs ? ["mqtts", "wss"] : ["mqtt", "ws"];
  for (const scheme of schemes) {
    await bothVersions(scheme, 4);
    await bothVersions(scheme, 5);
    await version5(scheme);
  }
  console.log(`mqttjs: ${require("mqtt/package.json").version}: 3.1.1 and 5 over ${schemes.join(" and ")}`);
  process.exitCode = 0;
}

main();
