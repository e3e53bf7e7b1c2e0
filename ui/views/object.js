/** The view of one object: its storage and, for a limiter, its live state. */

import { getExactJson, getJson, withQuery } from "../api.js";
import { factList, fill, h } from "../dom.js";
import { NONE, formatBytes, formatCount, safeText, formatDuration, timeTag, escapeText } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { link } from "../router.js";
import { jsonBlock } from "./audit-entry.js";
import { confirmRefund, confirmReset, objectPath } from "./limiter-change.js";

const PAGE_KEYS = 100;
const LIVE_MS = 1_000;
/** The prefix that precedes the identifier in a limiter's storage keys. */
const LIMITER_KEY = "ratelimit:";

export function mountObject(container, target) {
  const ended = new AbortController();
  const { signal } = ended;
  const live = [];
  const back = h(
    "p",
    {},
    h("a", { href: link(["objects", target.binding]) }, "← all objects of ", h("bdi", {}, escapeText(target.binding))),
  );
  const body = h("div", { class: "stack" }, loadingBox());
  fill(container, back, body);

  const fetchPage = (cursor) =>
    getExactJson(withQuery(`admin/objects/${objectPath(target)}`, { limit: PAGE_KEYS, cursor }), { signal });

  async function load() {
    try {
      render(await fetchPage());
    } catch (error) {
      if (signal.aborted) return;
      if (error.status === 404)
        fill(body, emptyBox("This object is empty. A limiter is removed when its windows end."), reloadButton());
      else fill(body, problemBox(error, load));
    }
  }
  const reloadButton = () => h("div", { class: "actions" }, h("button", { type: "button", onclick: load }, "Reload"));

  function render(object) {
    const isLimiter = object.class === "RateLimiter";
    const storage = h("ul", { class: "storage" });
    const more = h("button", { type: "button" }, "More keys");
    let { cursor } = object;
    const add = (items) =>
      storage.append(...items.map((item) => (isLimiter ? limiterItem(object, item) : entryItem(item))));
    more.hidden = !cursor;
    more.onclick = async () => {
      more.disabled = true;
      try {
        const next = await fetchPage(cursor);
        add(next.storage);
        cursor = next.cursor;
        more.hidden = !cursor;
      } catch (error) {
        if (!signal.aborted) more.after(problemBox(error));
      } finally {
        more.disabled = false;
      }
    };
    add(object.storage);
    fill(
      body,
      factList(
        [
          ["Name", object.name === null ? NONE : safeText(object.name, 1024)],
          ["Id", h("code", {}, object.id)],
          ["Class", object.class],
          ["Size", formatBytes(object.bytes) + (object.bytesMax ? ` of ${formatBytes(object.bytesMax)}` : "")],
          ["Alarm", object.alarmTime === null ? NONE : timeTag(object.alarmTime)],
        ],
        { class: "facts card" },
      ),
      h(
        "section",
        { "aria-labelledby": "storage" },
        h("h2", { id: "storage" }, "Storage"),
        object.storage.length ? storage : emptyBox("No keys."),
      ),
      h("div", { class: "actions" }, more, h("button", { type: "button", onclick: load }, "Reload")),
    );
  }

  function limiterItem(object, { key, value }) {
    const identifier = key.startsWith(LIMITER_KEY) ? key.slice(LIMITER_KEY.length) : key;
    const state = h("div", { class: "live" });
    const button = h("button", { type: "button", "aria-expanded": "false" }, "Live state");
    let polling;
    button.onclick = () => {
      if (polling) {
        polling.stop();
        polling = undefined;
        fill(state);
      } else {
        fill(state, loadingBox());
        polling = pollLimiter(object, identifier, state);
        live.push(polling);
      }
      button.setAttribute("aria-expanded", String(polling !== undefined));
    };
    const status = h("span", { role: "status" });
    const change = (confirm) => () => confirm(object, identifier, status, () => polling?.again());
    const refund = h("button", { type: "button", onclick: change(confirmRefund) }, "Refund…");
    const reset = h("button", { type: "button", class: "danger", onclick: change(confirmReset) }, "Reset…");
    return h(
      "li",
      {},
      h("h3", {}, safeText(identifier, 512)),
      jsonBlock(value, `Value of ${escapeText(key)}`),
      h("div", { class: "actions" }, button, refund, reset, status),
      state,
    );
  }

  load();
  return {
    unmount() {
      ended.abort();
      for (const one of live) one.stop();
    },
  };
}

function entryItem({ key, value }) {
  return h(
    "li",
    {},
    h("details", {}, h("summary", {}, h("code", {}, escapeText(key))), jsonBlock(value, `Value of ${escapeText(key)}`)),
  );
}

/** Polls and shows the state of a limiter, without counting anything. */
function pollLimiter(object, identifier, element) {
  return poll(LIVE_MS, async (signal) => {
    const path = withQuery(`admin/limiters/${objectPath({ binding: object.binding, by: "id", name: object.id })}`, {
      identifier,
    });
    try {
      const { limits, now } = await getJson(path, { signal });
      fill(
        element,
        ...(limits.length ? limits.map((one) => limitState(one, now)) : [emptyBox("No requests are counted.")]),
      );
    } catch (error) {
      if (!signal.aborted) fill(element, problemBox(error));
    }
  });
}

function limitState({ name, algorithm, count: counted, limit, remaining, resetTime }, now) {
  const left = resetTime === null ? 0 : resetTime - now;
  return h(
    "div",
    {},
    limit !== null &&
      h("meter", { min: 0, max: limit, value: Math.min(counted, limit), "aria-label": `${counted} of ${limit}` }),
    factList([
      ...(name === null ? [] : [["Name", safeText(name, 512)]]),
      ["Counted", formatCount(counted)],
      ["Limit", limit === null ? "set by each check" : `${formatCount(limit)}, by the policy`],
      ["Remaining", remaining === null ? NONE : formatCount(remaining)],
      [algorithm === "fixed-window" ? "Window ends" : "All available", left > 0 ? `in ${formatDuration(left)}` : "now"],
    ]),
  );
}
