"""The Python application: a shop that sells credits, meters their use, and logs each visit."""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tallykeep import Client, OutageError

client = Client()


def serve(path, user, customer, cost):
    decision = client.check(customer, "shop", cost={"tokens": cost})
    try:
        client.log("shop", "request", user_id=user, details={"path": path})
        is_acknowledged = True
    except OutageError:
        is_acknowledged = False
    return {
        "is_allowed": decision.allowed,
        "is_counted": decision.counted,
        "is_acknowledged": is_acknowledged,
    }


def sell(customer, payment, amount):
    client.grant(customer, "shop", limit="tokens", id=payment, amount=amount)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        action = {"/serve": serve, "/sell": sell, "/token": client.set_token}[self.path]
        result = action(*json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(result).encode())

    def log_request(self, *_):
        pass


ThreadingHTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
