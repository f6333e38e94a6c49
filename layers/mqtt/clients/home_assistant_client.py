"""Home Assistant discovers a heater through the broker. The test kills the heater's machine, then Home Assistant's.

Both clients accept only one broker address, so each has a proxy that connects to the first machine that is up.
"""

import contextlib
import json
import pathlib
import select
import socket
import socketserver
import sys
import threading
import urllib.parse
import urllib.request

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from brokers import HOST, Brokers
from common import call, running, say, until, wait

HTTP_PORT = 14843
URL = f"http://{HOST}:{HTTP_PORT}"
SENSOR, SWITCH = "sensor.heater_temperature", "switch.heater_power"


class Proxy(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, machines):
        super().__init__((HOST, 0), None)
        self.machines = machines
        self.port = self.server_address[1]
        # The machine of the last connection.
        self.machine = None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, near, _address):
        for machine in self.machines:
            try:
                far = socket.create_connection((HOST, machine.mqtt_port))
            except OSError:
                continue
            self.machine = machine
            with far, contextlib.suppress(OSError):
                while True:
                    source = select.select([near, far], [], [])[0][0]
                    if not (data := source.recv(65536)):
                        break
                    (far if source is near else near).sendall(data)
            return


class Heater(mqtt.Client):
    """A thermometer and a switch. Its will is delayed, so reconnecting to another machine does not publish the will."""

    def __init__(self, port):
        super().__init__(mqtt.CallbackAPIVersion.VERSION2, "heater", protocol=mqtt.MQTTv5)
        delay, session = Properties(PacketTypes.WILLMESSAGE), Properties(PacketTypes.CONNECT)
        delay.WillDelayInterval, session.SessionExpiryInterval = 10, 600
        self.will_set("heater/status", "offline", 1, True, delay)
        self.on_connect = lambda *_: self.announce()
        self.on_message = lambda _client, _data, command: self.report("power", command.payload)
        self.connect(HOST, port, clean_start=False, properties=session)
        self.loop_start()

    def announce(self):
        self.subscribe("heater/power/set", 1)
        for component, name, more in (("sensor", "temperature", {"unit_of_measurement": "°C"}),
                                      ("switch", "power", {"command_topic": "heater/power/set"})):
            config = {
                "name": name, "unique_id": f"heater-{name}", "device": {"identifiers": ["heater"], "name": "Heater"},
                "state_topic": f"heater/{name}", "availability_topic": "heater/status", "qos": 1, **more,
            }
            self.publish(f"homeassistant/{component}/heater/{name}/config", json.dumps(config), 1, True)
        self.report("status", "online")

    def report(self, name, value):
        self.publish(f"heater/{name}", value, 1, True)


class HomeAssistant:
    """Home Assistant's REST API, logged in as the first user."""

    def __init__(self):
        until("Home Assistant answers", lambda: call("GET", f"{URL}/api/onboarding"), timeout=600)
        user = {"name": "Tester", "username": "tester", "password": "only on loopback", "language": "en"}
        code = call("POST", f"{URL}/api/onboarding/users", {"client_id": URL, **user})["auth_code"]
        form = urllib.parse.urlencode({"grant_type": "authorization_code", "code": code, "client_id": URL})
        with urllib.request.urlopen(f"{URL}/auth/token", form.encode()) as response:
            self.headers = {"Authorization": f"Bearer {json.load(response)['access_token']}"}
        until("Home Assistant runs", lambda: self.call("GET", "config")["state"] == "RUNNING", timeout=600)

    def call(self, method, path, body=None):
        return call(method, f"{URL}/api/{path}", body, self.headers, timeout=300)

    def add_broker(self, port):
        """Fills in the dialog of the MQTT integration."""
        flows = "config/config_entries/flow"
        flow = self.call("POST", flows, {"handler": "mqtt"})
        result = self.call("POST", f"{flows}/{flow['flow_id']}", {"broker": HOST, "port": port})
        assert result["type"] == "create_entry", result

    def state(self, entity):
        return self.call("GET", f"states/{entity}")

    def shows(self, entity, state):
        return lambda: self.state(entity)["state"] == state

    def switch(self, state):
        self.call("POST", f"services/switch/turn_{state}", {"entity_id": SWITCH})
        until(f"the heater reports that it is {state}", self.shows(SWITCH, state))


def kill(machine):
    machine.process.kill()
    machine.process.wait()


def main(brokers):
    coordinator = brokers.coordinator()
    first, second = (machine for machine in brokers.machines if machine is not coordinator)
    own_proxy, heater_proxy = Proxy([first, second]), Proxy([coordinator, second])
    home = HomeAssistant()
    say(f"version {home.call('GET', 'config')['version']}")
    home.add_broker(own_proxy.port)
    heater = Heater(heater_proxy.port)
    heater.report("temperature", 18)
    wait("it has discovered the heater", home.shows(SENSOR, "18"))
    home.switch("on")

    before = home.state(SWITCH)
    assert heater_proxy.machine is coordinator
    kill(coordinator)
    heater.report("temperature", 19)
    wait("the heater's machine, the coordinator, is killed: it has the next temperature", home.shows(SENSOR, "19"))
    assert home.state(SWITCH)["last_changed"] == before["last_changed"], "the switch has changed its state meanwhile"
    home.switch("off")
    brokers.start(coordinator)
    brokers.coordinator()

    assert own_proxy.machine is first
    kill(first)
    heater.report("temperature", 20)
    wait("its own machine is killed: it has the next temperature", home.shows(SENSOR, "20"))
    until("it has kept the state of the switch", home.shows(SWITCH, "off"))
    home.switch("on")

    heater.loop_stop()
    heater.socket().close()
    wait("the heater is gone: it shows that", home.shows(SENSOR, "unavailable"))


pathlib.Path("config").mkdir()
pathlib.Path("config/configuration.yaml").write_text(f"http:\n  server_host: {HOST}\n  server_port: {HTTP_PORT}\napi:\nconfig:\n")
with Brokers(sys.argv[1]) as brokers, running("home-assistant.log", "hass", "--config", "config"):
    main(brokers)
