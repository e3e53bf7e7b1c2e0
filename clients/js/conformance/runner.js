/** Sends each call to both workerd and tallykeep, and compares the responses. */

import { compare } from "./compare.js";
import { SLACK_MS } from "./memory.js";
import { view } from "./view.js";

/**
 * Thrown if a rate limit window ended during a call. workerd and tallykeep may then legitimately respond differently,
 * so the call sequence is restarted.
 */
export class Undecided extends Error {}

/** Sends the calls of one episode (a call sequence) to workerd and tallykeep, and compares the responses. */
export class Runner {
  #sides;
  #report;
  #episode;

  /** `episode` is the name under which differences are reported. */
  constructor(sides, report, episode) {
    this.#sides = [sides.original, sides.ours];
    this.#report = report;
    this.#episode = episode;
  }

  /** Sends one call to both workerd and tallykeep concurrently. */
  async call(call) {
    const [original, ours] = await this.#exchange(call);
    this.#compareAndReport(call, original, ours);
  }

  /**
   * Sends the same check `count` times concurrently. Their order is not deterministic, so the responses are sorted by
   * `remaining` before they are compared.
   */
  async burst(call, count) {
    const sent = await this.#both((side) => Promise.all(Array.from({ length: count }, () => send(side, call))));
    const [original, ours] = sent.map((responses, index) =>
      responses.sort(byRemaining).map((response) => normalize(this.#sides[index], call, response)),
    );
    // Assume that the rate limit window did not end during the burst. The tests use windows of at least a minute.
    for (let index = 0; index < count; index++) this.#compareAndReport(call, original[index], ours[index]);
  }

  /** Sends all `calls` concurrently. For each call, compares workerd's response with tallykeep's. */
  async together(calls) {
    const sent = await this.#both((side) => Promise.all(calls.map((call) => send(side, call))));
    calls.forEach((call, index) => {
      const [original, ours] = sent.map((responses, side) => normalize(this.#sides[side], call, responses[index]));
      this.#compareAndReport(call, original, ours);
    });
  }

  /** Waits until the identifier's rate limit window has ended in both workerd and tallykeep. */
  async waitForWindowEnd(object, identifier, windowMs) {
    const starts = this.#sides.map(({ memory }) => memory.window(object, identifier)?.startMs ?? 0);
    await sleepUntil(Math.max(...starts) + windowMs + SLACK_MS);
  }

  /** Waits until the next entry is certain to get a later timestamp than the previous one. */
  async nextMillisecond() {
    await sleepUntil(Date.now() + 2);
  }

  async #exchange(call) {
    const before = this.#sides.map(({ memory }) => call.check && memory.window(call.object, call.check.identifier));
    const responses = await this.#both((side) => send(side, call));
    const over = new Set();
    before.forEach((window, index) => {
      if (window === undefined) return;
      over.add(isOver(responses[index], window.startMs + call.check.windowMs));
      isOver(responses[index], window.endMs);
    });
    if (over.size > 1) throw new Undecided();
    return responses.map((response, index) =>
      normalize(this.#sides[index], { ...call, before: before[index] }, response),
    );
  }

  #both(run) {
    return Promise.all(this.#sides.map(run));
  }

  #compareAndReport(call, original, ours) {
    const differences = compare(original.view, ours.view);
    this.#report.add({
      episode: this.#episode,
      call,
      differences,
      original: original.view,
      ours: ours.view,
      bodies: [original.body, ours.body],
      exported: this.#sides.map(({ memory }) => memory.exported(call.object)),
      // The identifier's rate limit window in tallykeep, as it was before this call.
      window: ours.before,
      sentMs: ours.sentMs,
    });
  }
}

/**
 * Returns true if the call ran after `momentMs`, and false if it ran before.
 * @throws {Undecided} if the call ran so close to `momentMs` that the order is uncertain.
 */
function isOver({ sentMs, receivedMs }, momentMs) {
  if (sentMs > momentMs + SLACK_MS) return true;
  if (receivedMs < momentMs - SLACK_MS) return false;
  throw new Undecided();
}

async function send(side, call) {
  const body = typeof call.body === "function" ? call.body(side.memory) : call.body;
  const { object, by, method, path, headers } = call;
  const sentMs = Date.now();
  const response = await side.send({ object, by, method, path, headers, body });
  return { response, body, sentMs, receivedMs: Date.now() };
}

function normalize(side, call, sent) {
  return { ...sent, before: call.before, view: view(sent.response, call, side.memory, sent) };
}

function byRemaining(a, b) {
  const rank = ({ response }) => (response.status === 200 ? JSON.parse(response.body).remaining : -1);
  return rank(b) - rank(a);
}

async function sleepUntil(momentMs) {
  while (Date.now() <= momentMs) await new Promise((resolve) => setTimeout(resolve, momentMs - Date.now() + 1));
}
