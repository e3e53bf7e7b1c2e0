"""A fake model provider that implements the APIs of OpenAI, Anthropic and Google.

Keywords in the prompt select a fault: `refuse` returns a 500, `hang` never responds, `endless`
streams until the test stops it, `slow` delays the response, and `break` ends a stream with an error.
"""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

# The number of tokens that each response reports.
TOKENS = 25
CHAT_USAGE = {"prompt_tokens": 5, "completion_tokens": 20, "total_tokens": TOKENS}
USAGE = {"input_tokens": 5, "output_tokens": 20}
HEAD = {"id": "x", "created": 1, "model": "gpt-4o-mini"}

Json = dict[str, Any]
Responses = tuple[Json, list[Json]]


def chat(body: Json) -> Responses:
    """Returns a chat completion in two forms: as one response, and as a list of stream events."""

    def choice(text: str, end: str | None) -> Json:
        message = {"role": "assistant", "content": text}
        return {
            "index": 0,
            "finish_reason": end,
            "text": text,
            "message": message,
            "delta": message,
        }

    chunk = HEAD | {"object": "chat.completion.chunk"}
    events = [chunk | {"choices": [choice("word ", None)]}] * 5
    events.append(chunk | {"choices": [choice("", "stop")]})
    if (body.get("stream_options") or {}).get("include_usage"):
        events.append(chunk | {"choices": [], "usage": CHAT_USAGE})
    whole = {"object": "chat.completion", "choices": [choice("word", "stop")], "usage": CHAT_USAGE}
    return HEAD | whole, events


def responses(body: Json) -> Responses:
    text = {"type": "output_text", "text": "word", "annotations": []}
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed"}
    initial = HEAD | {"object": "response", "created_at": 1, "status": "queued", "output": []}
    whole = initial | {"status": "completed", "output": [message | {"content": [text]}]}
    whole["usage"] = USAGE | {"total_tokens": TOKENS}
    delta = {"item_id": "m", "output_index": 0, "content_index": 0, "delta": "word "}
    return initial if body.get("background") else whole, [
        {"type": "response.created", "response": initial},
        *[{"type": "response.output_text.delta"} | delta] * 5,
        {"type": "response.completed", "response": whole},
    ]


def messages(_: Json) -> Responses:
    initial = HEAD | {"type": "message", "role": "assistant", "model": "claude-haiku-4-5"}
    initial |= {"content": [], "usage": USAGE | {"output_tokens": 1}}
    end = {"stop_reason": "end_turn"}
    delta = {"type": "text_delta", "text": "word "}
    return initial | end | {"content": [{"type": "text", "text": "word"}], "usage": USAGE}, [
        {"type": "message_start", "message": initial},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *[{"type": "content_block_delta", "index": 0, "delta": delta}] * 5,
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": {"output_tokens": 20}},
        {"type": "message_stop"},
    ]


def content(_: Json) -> Responses:
    part = {"index": 0, "content": {"role": "model", "parts": [{"text": "word "}]}}
    usage = {"promptTokenCount": 5, "candidatesTokenCount": 20, "totalTokenCount": TOKENS}
    whole = {"candidates": [part | {"finishReason": "STOP"}], "usageMetadata": usage}
    return whole, [*[{"candidates": [part]}] * 5, whole]


def embeddings(_: Json) -> Responses:
    data = [{"object": "embedding", "index": 0, "embedding": [0.5]}]
    usage = {"prompt_tokens": TOKENS, "total_tokens": TOKENS}
    return HEAD | {"object": "list", "data": data, "usage": usage}, []


def images(body: Json) -> Responses:
    details = {"input_tokens_details": {"image_tokens": 0, "text_tokens": 5}}
    usage = (
        {} if "dall-e" in body["model"] else {"usage": USAGE | details | {"total_tokens": TOKENS}}
    )
    return {"created": 1, "data": [{"b64_json": "AA=="}]} | usage, []


def moderations(_: Json) -> Responses:
    return HEAD | {"results": []}, []


def interactions(_: Json) -> Responses:
    return {"id": "x", "status": "completed", "usage": {"total_tokens": TOKENS}}, []


def count(_: Json) -> Responses:
    return {"input_tokens": TOKENS}, []


def other(_: Json) -> Responses:
    return HEAD, []


# Maps a substring of the request path to the function that builds its response.
BUILDERS = {
    "count_tokens": count,
    "interactions": interactions,
    "completions": chat,
    "responses": responses,
    "messages": messages,
    "enerateContent": content,
    "embeddings": embeddings,
    "images": images,
    "moderations": moderations,
    "": other,
}


class Provider(ThreadingHTTPServer):
    """The provider's HTTP server, which records the body of each request."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.calls: list[str] = []
        self.is_closed = threading.Event()
        # Set this event to end the streams whose prompt contains `endless`.
        self.stop_streams = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_GET(self) -> None:
        self.send(200, HEAD)

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.calls.append(text)
        body = json.loads(text)
        whole, events = next(build for part, build in BUILDERS.items() if part in self.path)(body)
        with suppress(OSError):
            if "slow" in text and body.get("model") != "down":
                self.server.is_closed.wait(0.3)
            if "hang" in text:
                self.server.is_closed.wait()
            elif "refuse" in text or body.get("model") == "down" or "/down:" in self.path:
                self.send(500, {"error": {"message": "no"}})
            elif body.get("stream") or "streamGenerate" in self.path:
                self.stream(events, text)
            else:
                self.send(200, whole)

    def send(self, status: int, body: Json) -> None:
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def stream(self, events: list[Json], text: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        error = {"type": "error", "error": {"type": "api_error", "message": "no", "code": "500"}}
        if "break" in text or "endless" in text:
            events = [*events[:4], *([error] if "break" in text else [])]
        for event in events:
            self.event(event)
        while "endless" in text and not self.server.stop_streams.wait(0.05):
            self.event(events[-1])
        if "completions" in self.path:
            self.wfile.write(b"data: [DONE]\n\n")

    def event(self, event: Json) -> None:
        name = f"event: {event['type']}\n" if "type" in event else ""
        self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

    def log_message(self, *_: object) -> None:
        """Suppresses the access log."""
