"""Calls the HTTP API with TLS and a login, and tries the next machine if one fails."""

import base64
import json
import os
import ssl
import sys
import time
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.request import Request, urlopen

URLS = os.environ.get("QUORATE_URL", "http://127.0.0.1:4780").split(",")
TLS = ssl.create_default_context(cafile=os.environ.get("QUORATE_CA"))
HEADERS = {"Content-Type": "application/json"}
if "QUORATE_USER" in os.environ:
    login = f"{os.environ['QUORATE_USER']}:{os.environ['QUORATE_PASSWORD']}"
    HEADERS["Authorization"] = "Basic " + base64.b64encode(login.encode()).decode()

current = 0


class Refused(Exception):
    """The request itself is at fault, so no other machine would accept it."""

    def __init__(self, status, problem):
        super().__init__(f"{status}: {problem}")
        self.status = status


def send(method, path, body=None, timeout=15):
    """Returns the open response. A request may arrive twice, so send only those that are safe to repeat."""
    global current
    data = None if body is None else json.dumps(body).encode()
    for _ in range(60):
        machine = current
        request = Request(f"{URLS[machine]}/v1/{path}", data, HEADERS, method=method)
        try:
            return urlopen(request, timeout=timeout, context=TLS)
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code < 500 and error.code != 429:
                raise Refused(error.code, error.read().decode().strip()) from None
            print(f"{URLS[machine]} has failed: {error}", file=sys.stderr)
        current = (machine + 1) % len(URLS)
        time.sleep(0.5)
    raise ConnectionError("no machine answers")


def call(method, path, body=None, timeout=15):
    with send(method, path, body, timeout) as response:
        return json.loads(response.read() or "null")
