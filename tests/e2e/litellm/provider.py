"""A provider of models on loopback, in the dialects of OpenAI, Anthropic and Google.

Words in a prompt say what it does: `refuse` is a 500, `hang` never answers, `endless` goes on with
a stream until it is told to stop, `slow` takes its time, and `break` ends it early with an error.
"""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

# What each answer costs.
TOKENS = 25
CHAT_USAGE = {"prompt_tokens": 5, "completion_tokens": 20, "total_tokens": TOKENS}
USAGE = {"input_tokens": 5, "output_tokens": 20}
HEAD = {"id": "x", "created": 1, "model": "gpt-4o-mini"}

Json = dict[str, Any]
Answer = tuple[Json, list[Json]]


def chat(body: Json) -> Answer:
    """The whole answer, and the events of its stream."""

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


def responses(body: Json) -> Answer:
    text = {"type": "output_text", "text": "word", "annotations": []}
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed"}
    begun = HEAD | {"object": "response", "created_at": 1, "status": "queued", "output": []}
    whole = begun | {"status": "completed", "output": [message | {"content": [text]}]}
    whole["usage"] = USAGE | {"total_tokens": TOKENS}
    delta = {"item_id": "m", "output_index": 0, "content_index": 0, "delta": "word "}
    return begun if body.get("background") else whole, [
        {"type": "response.created", "response": begun},
        *[{"type": "response.output_text.delta"} | delta] * 5,
        {"type": "response.completed", "response": whole},
    ]


def messages(_: Json) -> Answer:
    begun = HEAD | {"type": "message", "role": "assistant", "model": "claude-haiku-4-5"}
    begun |= {"content": [], "usage": USAGE | {"output_tokens": 1}}
    end = {"stop_reason": "end_turn"}
    delta = {"type": "text_delta", "text": "word "}
    return begun | end | {"content": [{"type": "text", "text": "word"}], "usage": USAGE}, [
        {"type": "message_start", "message": begun},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *[{"type": "content_block_delta", "index": 0, "delta": delta}] * 5,
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": {"output_tokens": 20}},
        {"type": "message_stop"},
    ]


def content(_: Json) -> Answer:
    part = {"index": 0, "content": {"role": "model", "parts": [{"text": "word "}]}}
    usage = {"promptTokenCount": 5, "candidatesTokenCount": 20, "totalTokenCount": TOKENS}
    whole = {"candidates": [part | {"finishReason": "STOP"}], "usageMetadata": usage}
    return whole, [*[{"candidates": [part]}] * 5, whole]


def embeddings(_: Json) -> Answer:
    data = [{"object": "embedding", "index": 0, "embedding": [0.5]}]
    usage = {"prompt_tokens": TOKENS, "total_tokens": TOKENS}
    return HEAD | {"object": "list", "data": data, "usage": usage}, []


def images(body: Json) -> Answer:
    details = {"input_tokens_details": {"image_tokens": 0, "text_tokens": 5}}
    usage = (
        {} if "dall-e" in body["model"] else {"usage": USAGE | details | {"total_tokens": TOKENS}}
    )
    return {"created": 1, "data": [{"b64_json": "AA=="}]} | usage, []


def moderations(_: Json) -> Answer:
    return HEAD | {"results": []}, []


def interactions(_: Json) -> Answer:
    return {"id": "x", "status": "completed", "usage": {"total_tokens": TOKENS}}, []


def count(_: Json) -> Answer:
    return {"input_tokens": TOKENS}, []


# By a part of the path.
DIALECTS = {
    "count_tokens": count,
    "interactions": interactions,
    "completions": chat,
    "responses": responses,
    "messages": messages,
    "enerateContent": content,
    "embeddings": embeddings,
    "images": images,
    "moderations": moderations,
}


class Provider(ThreadingHTTPServer):
    """Counts the calls that it gets."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.calls: list[str] = []
        self.is_closed = threading.Event()
        # Ends the streams that are `endless`.
        self.has_enough = threading.Event()


class Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.calls.append(text)
        body = json.loads(text)
        whole, events = next(of for part, of in DIALECTS.items() if part in self.path)(body)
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
        while "endless" in text and not self.server.has_enough.wait(0.05):
            self.event(events[-1])
        if "completions" in self.path:
            self.wfile.write(b"data: [DONE]\n\n")

    def event(self, event: Json) -> None:
        name = f"event: {event['type']}\n" if "type" in event else ""
        self.wfile.write(f"{name}data: {json.dumps(event)}\n\n".encode())

    def log_message(self, *_: object) -> None:
        """Is quiet."""
