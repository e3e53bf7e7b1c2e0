/** The entry point of the page: its views, the navigation between them, and the parts that are always visible. */

import { fill, h } from "./dom.js";
import { escapeText, refreshTimes, timeOfDay } from "./format.js";
import { problemBox } from "./problem.js";
import * as recorder from "./recorder.js";
import { link, navigate, parseHash } from "./router.js";
import * as token from "./token.js";
import * as audit from "./views/audit.js";
import * as cluster from "./views/cluster.js";
import * as customer from "./views/customer.js";
import * as overview from "./views/overview.js";
import * as policies from "./views/policies.js";
import * as tail from "./views/tail.js";
import * as usage from "./views/usage.js";
import * as watch from "./watch.js";

const VIEWS = { overview, usage, customer, policies, audit, cluster, tail };
/** The sections of the navigation. Each opens its first view. */
const SECTIONS = [
  { title: "Overview", views: ["overview"] },
  { title: "Limits and usage", views: ["usage", "policies", "customer"] },
  { title: "Audit log", views: ["audit"] },
  { title: "Cluster", views: ["cluster", "tail"] },
];
const TABS = { usage: "Usage", policies: "Policies", cluster: "Nodes", tail: "Live requests" };

const main = document.getElementById("main");
const search = document.getElementById("search");
/** Is aborted when the user leaves the current view. */
let lifetime;

const viewLink = (view, text, isCurrent) => h("a", { href: link([view]), "aria-current": isCurrent && "page" }, text);

function showView(event) {
  const route = parseHash(location.hash);
  const name = Object.hasOwn(VIEWS, route.view) ? route.view : "overview";
  const section = SECTIONS.find(({ views }) => views.includes(name));
  const links = SECTIONS.map((one) => viewLink(one.views[0], one.title, one === section));
  fill(document.getElementById("sections"), links);
  const title = escapeText(route.query.identifier ?? section.title);
  document.title = `${title} · tallykeep`;
  search.elements.identifier.value = route.query.identifier ?? "";

  const heading = h("h1", { tabindex: "-1" }, title);
  const tabs = section.views.filter((view) => TABS[view]).map((view) => viewLink(view, TABS[view], view === name));
  const body = h("div", { class: `view view-${name}` });
  const focused = document.activeElement.name;
  main.replaceChildren(heading, TABS[name] ? h("nav", { class: "tabs", "aria-label": "Views" }, tabs) : "", body);
  lifetime?.abort();
  lifetime = new AbortController();
  VIEWS[name].mount(body, route, lifetime.signal);
  // Keyboard and screen reader users continue in the form that they submitted, or else at the new view.
  if (event) (body.querySelector("form")?.elements[focused] ?? heading).focus({ preventScroll: true });
  window.scrollTo(0, 0);
}

function updateHeader() {
  const { report, error } = watch.watched;
  fill(document.getElementById("whereabouts"), report && `Node ${report.id}`);
  fill(document.getElementById("trouble"), error && problemBox(error, undefined, report && otherNodeLinks()));
}

function otherNodeLinks() {
  const lastResponse = `This node last responded at ${timeOfDay(watch.watched.atMs)}.`;
  return h("p", {}, lastResponse, watch.otherPageLinks());
}

function start() {
  search.addEventListener("submit", (event) => {
    event.preventDefault();
    navigate(link(["customer"], { identifier: search.elements.identifier.value.trim() }));
  });
  // What the previous token could read must not stay on the screen.
  document.getElementById("token").addEventListener("click", async () => (await token.open()) && showView());
  // The URL hash selects the view, so the skip link cannot be a plain anchor.
  document.querySelector(".skip").addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  window.addEventListener("hashchange", showView);
  showView();
  watch.listen(updateHeader);
  watch.start();
  recorder.start();
  setInterval(refreshTimes, 1_000);
}

start();
