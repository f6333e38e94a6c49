"""mosquitto_pub, mosquitto_sub and mosquitto_rr, used as their manual pages show. Calls rotate through the machines."""

import itertools
import os
import pathlib
import subprocess

from common import run, say

PORTS = itertools.cycle(os.environ["PORTS"].split())
CERTS = os.environ.get("CERTS")
TLS = ["--cafile", f"{CERTS}/ca.pem", "--cert", f"{CERTS}/cert.pem", "--key", f"{CERTS}/key.pem"] if CERTS else []


def command(program, version, arguments):
    return [f"mosquitto_{program}", "-h", "127.0.0.1", "-p", next(PORTS), "-V", version, *TLS, *arguments.split()]


class Listener:
    """A mosquitto_sub that has subscribed."""

    def __init__(self, version, arguments):
        line_buffered = ["stdbuf", "-oL", *command("sub", version, f"-d -W 60 {arguments}")]
        self.process = subprocess.Popen(line_buffered, stdout=subprocess.PIPE, text=True)
        subscribed = next((line for line in self.process.stdout if line.startswith("Subscribed")), None)
        assert subscribed, "it has not subscribed"
        self.codes = subscribed.rpartition(": ")[2].strip()

    def lines(self):
        """Returns the subscriber's output until it exits, without the debug lines."""
        lines = [line.rstrip("\n") for line in self.process.stdout if not line.startswith("Client ")]
        assert self.process.wait() == 0, lines
        return lines


def expect(found, expected):
    assert found == expected, f"{found!r} is not {expected!r}"


def both_versions(version):
    def pub(arguments, text=None):
        run(*command("pub", version, arguments), text=text)

    def sub(arguments):
        return run(*command("sub", version, f"-W 60 {arguments}")).splitlines()

    for qos in (0, 1, 2):
        listener = Listener(version, f"-t rooms/+/heat -q {qos} -C 1 -F %t,%q,%p")
        pub(f"-t rooms/hall/heat -m 19 -q {qos}")
        expect(listener.lines(), [f"rooms/hall/heat,{qos},19"])

    # Lines of the input, a file, an empty message, and a repeated one.
    listener = Listener(version, "-t input/# -T input/ignored -q 1 -v -C 7")
    pathlib.Path("file").write_text("x" * 100_000)
    for arguments, text in (("ignored -m no", None), ("lines -l", "a\nb\n"), ("all -s", "c"), ("file -f file", None),
                            ("empty -n", None), ("twice -m d --repeat 2", None)):
        pub(f"-q 1 -t input/{arguments}", text)
    expected = ["lines a", "lines b", "all c", "file " + "x" * 100_000, "empty (null)", "twice d", "twice d"]
    expect(listener.lines(), [f"input/{line}" for line in expected])

    # A retained message, and its removal.
    pub("-t lamps/porch -m on -r -q 1")
    pub("-t lamps/shed -m off -r -q 1")
    expect(sub("-t lamps/# -v -C 2"), ["lamps/porch on", "lamps/shed off"])
    pub("-t lamps/porch -n -r -q 1")
    expect(sub("-t lamps/# -v -C 1"), ["lamps/shed off"])

    # A persistent session receives the messages that it missed.
    session = f"-c -i sleeper-{version} -q 2 -t mail"
    sub(f"{session} -E")
    pub("-t mail -q 2 -l", "one\ntwo\n")
    expect(sub(f"{session} -C 2"), ["one", "two"])

    # A shared subscription is refused, and the other one works.
    listener = Listener(version, "-t $share/workers/jobs -t own -q 1 -C 1")
    expect(listener.codes, "158, 1" if version == "5" else "128, 1")
    pub("-t jobs -m never -q 1")
    pub("-t own -m arrives -q 1")
    expect(listener.lines(), ["arrives"])

    listener = Listener(version, "-t wills -C 1")
    dying = Listener(version, "-t nothing --will-topic wills --will-payload gone --will-qos 1")
    dying.process.kill()
    dying.process.wait()
    expect(listener.lines(), ["gone"])


def version_5():
    listener = Listener("5", "-t tagged -C 1 -D subscribe subscription-identifier 7 -F %S,%C,%P,%p")
    run(*command("pub", "5", "-t tagged -m hi -D publish content-type text/plain -D publish user-property room hall"))
    expect(listener.lines(), ["7,text/plain,room:hall,hi"])

    responder = Listener("5", "-t questions -C 1 -F %R")
    asking = subprocess.Popen(command("rr", "5", "-t questions -e answers -m time? -W 60"), stdout=subprocess.PIPE)
    run(*command("pub", "5", f"-t {responder.lines()[0]} -m noon"))
    expect(asking.communicate()[0], b"noon\n")


both_versions("311")
both_versions("5")
version_5()
say(f"3.1.1 and 5 over {'TLS' if CERTS else 'TCP'}")
