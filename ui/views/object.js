/** The view of one object: its storage and, for a limiter, its live state. */

import { encodePath, getExactJson, getJson, withQuery } from "../api.js";
import { actions, button, factList, fill, h, section } from "../dom.js";
import { NONE, formatBytes, formatCount, safeText, formatDuration, timeTag, escapeText } from "../format.js";
import { poll } from "../poll.js";
import { emptyBox, loadingBox, problemBox } from "../problem.js";
import { link } from "../router.js";
import { jsonBlock } from "./audit-entry.js";
import { confirmRefund, confirmReset } from "./limiter-change.js";

const PAGE_KEYS = 100;
const LIVE_MS = 1_000;
/** The prefix that precedes the identifier in a limiter's storage keys. */
const LIMITER_KEY = "ratelimit:";

export function mountObject(container, target, signal) {
  const back = h(
    "a",
    { href: link(["objects", target.binding]) },
    "← all objects of ",
    h("bdi", {}, escapeText(target.binding)),
  );
  const body = h("div", { class: "stack" }, loadingBox());
  fill(container, h("p", {}, back), body);

  function fetchPage(cursor) {
    const path = `admin/objects/${encodePath(target.binding, target.by, target.name)}`;
    return getExactJson(withQuery(path, { limit: PAGE_KEYS, cursor }), { signal });
  }

  async function load() {
    try {
      render(await fetchPage());
    } catch (error) {
      if (signal.aborted) return;
      const empty = "This object is empty. A limiter is removed when its windows end, and holds no metered counts.";
      if (error.status === 404) fill(body, emptyBox(empty), reloadButton());
      else fill(body, problemBox(error, load));
    }
  }
  const reloadButton = () => actions(button("Reload", load));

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
      section("storage", "Storage", object.storage.length ? storage : emptyBox("No keys.")),
      actions(more, button("Reload", load)),
    );
  }

  function limiterItem(object, { key, value }) {
    const identifier = key.startsWith(LIMITER_KEY) ? key.slice(LIMITER_KEY.length) : key;
    const state = h("div", { class: "live" });
    const toggle = h("button", { type: "button", "aria-expanded": "false" }, "Live state");
    let polling;
    toggle.onclick = () => {
      if (polling) {
        polling.stop();
        polling = undefined;
        fill(state);
      } else {
        fill(state, loadingBox());
        polling = pollLimiter(object, identifier, state, signal);
      }
      toggle.setAttribute("aria-expanded", String(polling !== undefined));
    };
    const status = h("span", { role: "status" });
    const change = (confirm) => () => confirm(object, identifier, status, () => polling?.again());
    const refund = button("Refund…", change(confirmRefund));
    const reset = button("Reset…", change(confirmReset), "danger");
    return h(
      "li",
      {},
      h("h3", {}, safeText(identifier, 512)),
      jsonBlock(value, `Value of ${escapeText(key)}`),
      actions(toggle, refund, reset, status),
      state,
    );
  }

  load();
}

function entryItem({ key, value }) {
  const summary = h("summary", {}, h("code", {}, escapeText(key)));
  return h("li", {}, h("details", {}, summary, jsonBlock(value, `Value of ${escapeText(key)}`)));
}

/** Polls and shows the state of a limiter, without counting anything. */
function pollLimiter({ binding, id }, identifier, element, viewSignal) {
  async function load(signal) {
    const path = withQuery(`admin/limiters/${encodePath(binding, "id", id)}`, { identifier });
    try {
      const { limits, now } = await getJson(path, { signal });
      fill(element, limits.length ? limits.map((one) => limitState(one, now)) : emptyBox("No requests are counted."));
    } catch (error) {
      if (!signal.aborted) fill(element, problemBox(error));
    }
  }
  return poll(LIVE_MS, load, viewSignal);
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
