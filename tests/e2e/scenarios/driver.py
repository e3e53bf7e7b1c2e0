"""Makes the calls of a scenario through a Python client: driver.py sync|async

drivers.py documents the input and the output.
"""

import dataclasses
import json
import logging
import re
import sys
import threading

from support.either import open_client

from tallykeep import AuditLog, Check, Client, Limit, OutageError, ReservationError


def to_snake_case(name):
    return re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", name)


def to_camel_case(name):
    name = "reset_time" if name == "reset_time_ms" else name
    return re.sub("_([a-z])", lambda match: match[1].upper(), name)


def convert_arguments(fields):
    arguments = {}
    for name, value in fields.items():
        if name in ("limits", "fallbackLimit"):
            arguments[to_snake_case(name)] = [Limit(**convert_arguments(one)) for one in value]
        elif name == "checks":
            arguments[name] = [Check(**convert_arguments(one)) for one in value]
        elif name in ("waitMs", "timeoutMs"):
            arguments[name.replace("Ms", "_s")] = value / 1000
        else:
            arguments[to_snake_case(name)] = value
    return arguments


def describe(result):
    fields = dataclasses.fields(result)
    return {to_camel_case(field.name): getattr(result, field.name) for field in fields}


def describe_error(error):
    if isinstance(error, ValueError):
        return "argument"
    code = getattr(error, "code", None)
    return code or ("outage" if isinstance(error, OutageError) else repr(error))


class Application:
    def __init__(self, kind):
        self._kind = kind
        self._reservations = {}
        self._output_lock = threading.Lock()
        self._open(timeout_s=60)

    def reply(self, request):
        try:
            reply = {"result": self._perform(request)}
        except Exception as error:
            reply = {"error": describe_error(error)}
        with self._output_lock:
            print(json.dumps(reply | {"id": request["id"]}, default=describe), flush=True)

    def _open(self, **options):
        self._client = open_client(self._kind, **options)
        self._audit_log = AuditLog(Client(**options))

    def _perform(self, request):
        call, arguments = to_snake_case(request["call"]), convert_arguments(request["args"])
        if "on" in request:
            return self._use_reservation(request, call, arguments)
        if call == "reopen":
            self._audit_log.flush()
            self._client.close()
            return self._open(**arguments)
        if call == "log_in_background":
            self._audit_log.log(**arguments)
            return None
        result = getattr(self._client, call)(**arguments)
        if call.startswith("reserve"):
            result, self._reservations[request.get("as")] = result
        return result

    def _use_reservation(self, request, call, arguments):
        reservation = self._reservations[request["on"]]
        if call == "hand_over":
            self._reservations[request["as"]] = self._client.reservation(reservation.id)
        elif call == "enter":
            try:
                reservation.__enter__()
            except ReservationError as error:
                return {"reason": error.reason, "result": error.result}
        elif call == "leave":
            raised = RuntimeError if arguments["has_failed"] else None
            assert not reservation.__exit__(raised, None, None), "the scope swallows errors"
        else:
            getattr(reservation, call)(*arguments.values())
        return None


if __name__ == "__main__":
    logging.basicConfig(format="%(message)s")
    application = Application(sys.argv[1])
    for line in sys.stdin:
        threading.Thread(target=application.reply, args=[json.loads(line)]).start()
