/** The entry point of the page: its views, the navigation between them, and the parts that are always visible. */

import { announce, fill, h } from "./dom.js";
import { refreshTimes, timeOfDay } from "./format.js";
import { problemBox } from "./problem.js";
import * as recorder from "./recorder.js";
import { link, parseHash } from "./router.js";
import * as token from "./token.js";
import * as audit from "./views/audit.js";
import * as cluster from "./views/cluster.js";
import * as identifier from "./views/identifier.js";
import * as limiters from "./views/limiters.js";
import * as objects from "./views/objects.js";
import * as policies from "./views/policies.js";
import * as quotas from "./views/quotas.js";
import * as storage from "./views/storage.js";
import * as tail from "./views/tail.js";
import * as traffic from "./views/traffic.js";
import * as watch from "./watch.js";

const VIEWS = { cluster, traffic, tail, storage, objects, audit, limiters, policies, identifier, quotas };
const FIRST = "cluster";

const main = document.getElementById("main");
/** The current view: its name, the result of its `mount`, and the controller that is aborted when the user leaves. */
let shown;

function showView() {
  const route = parseHash(location.hash);
  const name = Object.hasOwn(VIEWS, route.view) ? route.view : FIRST;
  if (name === shown?.view && shown.mounted?.update) return shown.mounted.update(route);
  shown?.lifetime.abort();
  const { title, mount } = VIEWS[name];
  document.title = `${title} · tallykeep`;
  for (const anchor of document.querySelectorAll("#views a")) {
    if (anchor.dataset.view === name) anchor.setAttribute("aria-current", "page");
    else anchor.removeAttribute("aria-current");
  }
  const heading = h("h1", { tabindex: "-1" }, title);
  const body = h("div", { class: `view view-${name}` });
  main.replaceChildren(heading, body);
  const isFirst = shown === undefined;
  const lifetime = new AbortController();
  shown = { view: name, lifetime, mounted: mount(body, route, lifetime.signal) };
  // Move the focus, so that keyboard and screen reader users continue at the new view.
  if (!isFirst) heading.focus({ preventScroll: true });
  window.scrollTo(0, 0);
}

function updateHeader(changes) {
  const { report, error } = watch.watched;
  if (report || error) fill(document.getElementById("whereabouts"), nodeSummary(report, error));
  fill(document.getElementById("trouble"), error && problemBox(error, undefined, report && otherNodeLinks(report)));
  if (changes.length > 0) announce(changes.map(({ text }) => text).join(". "));
}

/** Renders the id and role of this node, and the current leader. */
function nodeSummary(report, error) {
  const node = report && `Node ${report.id}`;
  if (error) {
    const isRejected = error.status === 401 || error.status === 403;
    return [node, h("span", { class: "pill", "data-role": "unreachable" }, isRejected ? "rejected" : "no response")];
  }
  const role = report.nodes.find(({ id }) => id === report.id)?.role ?? "removed";
  const leads = report.leader === null ? "no leader" : `node ${report.leader} leads`;
  return [
    node,
    h("span", { class: "pill", "data-role": role }, role),
    h("span", { class: "muted" }, `${leads}, term ${report.term}`),
  ];
}

function otherNodeLinks(report) {
  const others = report.nodes.filter((node) => node.id !== report.id);
  const lastResponse = `. Last response at ${timeOfDay(watch.watched.atMs)}.`;
  return h("p", {}, "The same page on ", watch.nodeLinks(others), lastResponse);
}

/** Sets up the button that cycles through the system, light and dark themes. */
function initThemeButton() {
  const button = document.getElementById("theme");
  const root = document.documentElement;
  const update = () => {
    button.textContent = `Theme: ${root.dataset.theme ?? "system"}`;
    document.dispatchEvent(new CustomEvent("theme"));
  };
  button.addEventListener("click", () => {
    const chosen = { system: "light", light: "dark" }[root.dataset.theme ?? "system"];
    if (chosen) root.dataset.theme = chosen;
    else delete root.dataset.theme;
    if (chosen) localStorage.setItem("tallykeep-theme", chosen);
    else localStorage.removeItem("tallykeep-theme");
    update();
  });
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", update);
  update();
}

function start() {
  const links = Object.keys(VIEWS).map((name) =>
    h("li", {}, h("a", { href: link([name]), "data-view": name }, VIEWS[name].title)),
  );
  fill(document.getElementById("views"), links);
  fill(document.getElementById("foot"), "This page queries only this node. Every node serves it at /ui.");
  document.getElementById("token").addEventListener("click", () => token.open());
  // The URL hash selects the view, so the skip link cannot be a plain anchor.
  document.querySelector(".skip").addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  initThemeButton();
  window.addEventListener("hashchange", showView);
  showView();
  watch.listen(updateHeader);
  watch.start();
  recorder.start();
  setInterval(refreshTimes, 1_000);
}

start();
