"""Keeps a live copy of the settings below app/, and prints it whenever it changes."""

import json
import os
import sys
import time
from http.client import HTTPException
from urllib.request import urlopen

URL = os.environ.get("QUORATE_URL", "http://127.0.0.1:4780")


def show(settings):
    print(json.dumps(settings, sort_keys=True, separators=(",", ":")), flush=True)


def text(fields, name):
    """Data that is not UTF-8 arrives in a base64 field instead. This program prints it undecoded."""
    return fields.get(name, fields.get(f"{name}_base64"))


def follow():
    settings, page = {}, ""
    while True:
        with urlopen(f"{URL}/v1/kv?prefix=app/{page}", timeout=15) as response:
            found = json.load(response)
        settings.update((text(item, "key"), text(item, "value")) for item in found["items"])
        if not found["next"]:
            break
        page = f"&page={found['next']}"
    show(settings)

    # The watch starts at the position of the list, so it misses no change. An idle stream sends a line every five seconds.
    with urlopen(f"{URL}/v1/watch?prefix=app/&after={found['position']}", timeout=20) as stream:
        for line in stream:
            if not line.startswith(b"data: ") or not line.endswith(b"\n"):
                continue
            event = json.loads(line[6:])
            if event.get("change") == "write":
                settings[text(event, "key")] = text(event, "value")
                show(settings)
            elif event.get("change") == "delete":
                del settings[text(event, "key")]
                show(settings)


while True:
    try:
        follow()
    except (OSError, HTTPException) as error:
        print(f"trying again: {error}", file=sys.stderr)
    time.sleep(1)
