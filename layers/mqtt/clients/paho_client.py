"""paho-mqtt, used as its documentation shows: callbacks, the network loop, and the helpers for single messages."""

import itertools
import logging
import os
import queue

import paho.mqtt
import paho.mqtt.client as mqtt
from paho.mqtt import publish, subscribe
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

from common import say

HOST = "127.0.0.1"
PORTS = itertools.cycle(map(int, os.environ["PORTS"].split()))
CERTS = os.environ.get("CERTS")
TLS = CERTS and {"ca_certs": f"{CERTS}/ca.pem", "certfile": f"{CERTS}/cert.pem", "keyfile": f"{CERTS}/key.pem"}
TIMEOUT = 60


class Device(mqtt.Client):
    """A client of the next machine in rotation. Its callbacks put their arguments into queues."""

    def __init__(self, protocol, transport, session="", will=None):
        is_v5 = protocol == mqtt.MQTTv5
        clean_session = None if is_v5 else not session
        super().__init__(mqtt.CallbackAPIVersion.VERSION2, session, clean_session, None, protocol, transport)
        self.answers, self.messages = queue.Queue(), queue.Queue()
        self.on_connect = lambda _client, _data, *answer: self.answers.put(answer)
        self.on_subscribe = lambda _client, _data, _id, reasons, _properties: self.answers.put(reasons)
        self.on_unsubscribe = self.on_subscribe
        self.on_message = lambda _client, _data, message: self.messages.put(message)
        if TLS:
            self.tls_set(**TLS)
        if will:
            self.will_set(*will, qos=1)
        options = {}
        if is_v5 and session:
            options = {"clean_start": False, "properties": Properties(PacketTypes.CONNECT)}
            options["properties"].SessionExpiryInterval = 600
        self.connect(HOST, next(PORTS), **options)
        self.loop_start()
        flags, reason, self.granted = self.answers.get(timeout=TIMEOUT)
        assert not reason.is_failure, reason
        self.is_resumed = flags.session_present

    def listen(self, *arguments, **options):
        self.subscribe(*arguments, **options)
        assert not any(reason.is_failure for reason in self.answers.get(timeout=TIMEOUT))

    def send(self, *arguments, **options):
        sent = self.publish(*arguments, **options)
        sent.wait_for_publish(TIMEOUT)
        assert sent.is_published()

    def expect(self, topic, payload):
        message = self.messages.get(timeout=TIMEOUT)
        assert (message.topic, message.payload) == (topic, payload), (message.topic, message.payload[:99])
        return message

    def leave(self):
        self.disconnect()
        self.loop_stop()


def callbacks(protocol, transport):
    sender, receiver = Device(protocol, transport), Device(protocol, transport)
    receiver.listen([("rooms/+/heat", 2), ("other/#", 1)])
    for qos in (0, 1, 2):
        sender.send("rooms/hall/heat", 19, qos)
        assert receiver.expect("rooms/hall/heat", b"19").qos == qos
    picture = os.urandom(300_000)
    sender.send("other/picture", picture, 1)
    receiver.expect("other/picture", picture)
    receiver.unsubscribe("rooms/+/heat")
    receiver.answers.get(timeout=TIMEOUT)
    sender.send("rooms/hall/heat", 20, 1)
    sender.send("other/next", "yes", 1)
    receiver.expect("other/next", b"yes")

    dying = Device(protocol, transport, will=("other/will", "gone"))
    dying.loop_stop()
    dying.socket().close()
    receiver.expect("other/will", b"gone")

    session = f"sleeper-{int(protocol)}-{transport}"
    sleeper = Device(protocol, transport, session)
    sleeper.listen("mail", 2)
    sleeper.leave()
    for number in range(50):
        sender.send("mail", number, 2)
    sleeper = Device(protocol, transport, session)
    assert sleeper.is_resumed
    for number in range(50):
        sleeper.expect("mail", b"%d" % number)
    for device in (sender, receiver, sleeper):
        device.leave()


def shared_subscription(protocol, transport):
    worker = Device(protocol, transport)
    is_v5 = protocol == mqtt.MQTTv5
    assert not is_v5 or worker.granted.SharedSubscriptionAvailable == 0
    worker.subscribe([("$share/workers/jobs", 1), ("own", 1)])
    codes = [reason.value for reason in worker.answers.get(timeout=TIMEOUT)]
    assert codes == [0x9E if is_v5 else 0x80, 1], codes
    worker.send("jobs", "never", 1)
    worker.send("own", "arrives", 1)
    worker.expect("own", b"arrives")
    worker.leave()


def helpers(protocol, transport):
    def at_next_machine():
        return {"hostname": HOST, "port": next(PORTS), "tls": TLS and dict(TLS), "protocol": protocol, "transport": transport}

    lamps = f"lamps-{int(protocol)}-{transport}"
    publish.single(f"{lamps}/attic", "on", qos=1, retain=True, **at_next_machine())
    more = [{"topic": f"{lamps}/porch", "payload": "off", "qos": 2, "retain": True}, (f"{lamps}/shed", "dim", 1, True)]
    publish.multiple(more, **at_next_machine())
    found = subscribe.simple(f"{lamps}/#", msg_count=3, **at_next_machine())
    assert [(message.payload, message.retain) for message in found] == [(b"on", 1), (b"off", 1), (b"dim", 1)]


def request_and_response(transport):
    server, client = Device(mqtt.MQTTv5, transport), Device(mqtt.MQTTv5, transport)
    server.listen("clock/ask", 1)
    client.listen("clock/#", options=SubscribeOptions(qos=1, noLocal=True))
    asked = Properties(PacketTypes.PUBLISH)
    asked.ResponseTopic, asked.CorrelationData, asked.UserProperty = "clock/answer", b"17", ("zone", "UTC")
    client.send("clock/ask", "time?", 1, properties=asked)
    request = server.expect("clock/ask", b"time?").properties
    assert request.UserProperty == [("zone", "UTC")]
    answered = Properties(PacketTypes.PUBLISH)
    answered.CorrelationData = request.CorrelationData
    server.send(request.ResponseTopic, "noon", 1, properties=answered)
    assert client.expect("clock/answer", b"noon").properties.CorrelationData == b"17"
    server.leave()
    client.leave()


# Version 2.2 logs an error after a normal disconnect.
logging.disable(logging.ERROR)
for transport in ("tcp", "websockets"):
    for protocol in (mqtt.MQTTv311, mqtt.MQTTv5):
        callbacks(protocol, transport)
        shared_subscription(protocol, transport)
        helpers(protocol, transport)
    request_and_response(transport)
say(f"{paho.mqtt.__version__}: 3.1.1 and 5 over TCP and WebSocket{', with TLS' if TLS else ''}")
