/** The entry point of the page: its views, the navigation between them, and the parts that are always visible. */

import { access, loadAccess } from "./api.js";
import { clearNotices } from "./change.js";
import { fill, h } from "./dom.js";
import { escapeText, refreshTimes, safeText, timeOfDay } from "./format.js";
import { endSession, endView, sessionSignal, viewSignal } from "./lifetime.js";
import { startLoading } from "./load.js";
import { problemBox } from "./problem.js";
import * as recorder from "./recorder.js";
import { link, navigate, parseHash } from "./router.js";
import { installSignOut, signOut } from "./sign-out.js";
import * as token from "./token.js";
import * as audit from "./views/audit.js";
import * as blocks from "./views/blocks.js";
import * as cluster from "./views/cluster.js";
import * as customer from "./views/customer.js";
import * as overview from "./views/overview.js";
import * as policies from "./views/policies.js";
import * as tail from "./views/tail.js";
import * as usage from "./views/usage.js";
import * as watch from "./watch.js";

const VIEWS = { overview, usage, customer, policies, blocks, audit, cluster, tail };
/** The sections of the navigation. Each opens its first view. */
const SECTIONS = [
  { title: "Overview", views: ["overview"] },
  { title: "Limits and usage", views: ["usage", "policies", "blocks", "customer"] },
  { title: "Audit log", views: ["audit"] },
  { title: "Cluster", views: ["cluster", "tail"] },
];
const TABS = { usage: "Usage", policies: "Policies", blocks: "Blocks", cluster: "Nodes", tail: "Live requests" };

const main = document.getElementById("main");
const search = document.getElementById("search");
const sections = document.getElementById("sections");
const whereabouts = document.getElementById("whereabouts");
const trouble = document.getElementById("trouble");
const signOutButton = document.getElementById("sign-out");

const viewLink = (view, text, isCurrent) => h("a", { href: link([view]), "aria-current": isCurrent && "page" }, text);

function showView(event) {
  const route = parseHash(location.hash);
  const wanted = Object.hasOwn(VIEWS, route.view) ? route.view : "overview";
  const name = access.isAuditOnly ? "audit" : wanted;
  const section = SECTIONS.find(({ views }) => views.includes(name));
  const links = SECTIONS.map((one) => viewLink(one.views[0], one.title, one === section));
  fill(sections, !access.isAuditOnly && links);
  const title = escapeText((name === "customer" && route.query.identifier) || section.title);
  document.title = `${title} · tallykeep`;
  search.elements.identifier.value = route.query.identifier ?? "";

  const heading = h("h1", { tabindex: "-1" }, title);
  const tabs = section.views.filter((view) => TABS[view]).map((view) => viewLink(view, TABS[view], view === name));
  const body = h("div", { class: `view view-${name}` });
  const focused = document.activeElement.name;
  main.replaceChildren(heading, TABS[name] ? h("nav", { class: "tabs", "aria-label": "Views" }, tabs) : "", body);
  endView();
  clearNotices();
  VIEWS[name].mount(body, route, viewSignal());
  // Keyboard and screen reader users continue in the form that they submitted, or else at the new view.
  if (event) (body.querySelector("form")?.elements[focused] ?? heading).focus({ preventScroll: true });
  window.scrollTo(0, 0);
}

function updateHeader() {
  const { report, error } = watch.watched;
  fill(whereabouts, report && `Node ${report.id}`);
  fill(trouble, error && problemBox(error, undefined, report && offerOtherNodes()));
}

function offerOtherNodes() {
  const lastResponse = `This node last responded at ${timeOfDay(watch.watched.atMs)}.`;
  return h("p", {}, lastResponse, watch.otherNodeButtons());
}

/** Ends everything that the token began, and removes all that it has read. */
function closeSession() {
  endSession();
  clearNotices();
  search.hidden = true;
  search.reset();
  signOutButton.hidden = !token.current();
  document.title = "tallykeep";
  for (const element of [main, sections, whereabouts, trouble, document.getElementById("live")]) fill(element);
}

/** Draws the page for the token's access. */
function openSession() {
  const signal = sessionSignal();
  fill(trouble);
  if (access.isAuditOnly) {
    fill(whereabouts, access.tenant && safeText(access.tenant));
  } else {
    search.hidden = false;
    watch.start(signal);
    watch.listen(updateHeader, signal);
    recorder.start(signal);
  }
  window.addEventListener("hashchange", showView, { signal });
  showView();
}

function connect() {
  closeSession();
  const connected = new AbortController();
  startLoading(trouble, AbortSignal.any([connected.signal, sessionSignal()]), async (signal) => {
    await loadAccess(signal);
    openSession();
    connected.abort();
  });
}

function askForToken({ detail: error }) {
  closeSession();
  fill(trouble, problemBox(error, connect));
  token.open(error);
}

function start() {
  installSignOut();
  search.addEventListener("submit", (event) => {
    event.preventDefault();
    navigate(link(["customer"], { identifier: search.elements.identifier.value }));
  });
  document.getElementById("token").addEventListener("click", () => token.open());
  signOutButton.addEventListener("click", signOut);
  // The URL hash selects the view, so the skip link cannot be a plain anchor.
  document.querySelector(".skip").addEventListener("click", (event) => {
    event.preventDefault();
    main.focus();
  });
  document.addEventListener("token", connect);
  document.addEventListener("rejected", askForToken);
  connect();
  setInterval(refreshTimes, 1_000);
}

start();
