/** Starts a node that requires tokens, and a browser, and acts on both as the operator. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { appendFile, readFile } from "node:fs/promises";
import { promisify } from "node:util";

import { binary, startCluster } from "../../../../clients/js/test/support/cluster.js";
import { openPage, press, startBrowser } from "./browser.js";

export let endpoint;
export let operator;
let browser;

export async function startNodeAndBrowser(context) {
  const cluster = await startCluster(context, 1);
  const file = cluster.file(0, "token");
  const [hash] = /\b[0-9a-f]{64}\b/.exec((await promisify(execFile)(binary, ["tokens", "operator", file])).stdout);
  await appendFile(cluster.file(1, "toml"), `[auth]\noperator_sha256 = ["${hash}"]\n`);
  await cluster.signal(1, "SIGTERM");
  cluster.start(1);
  await cluster.waitReady(1);
  endpoint = cluster.endpoint(1);
  operator = (await readFile(file, "utf8")).trim();
  browser = await startBrowser(context);
}

/** Sends a request as the operator, and returns the body of its response, which must be a success or a denial. */
export async function call(method, path, body) {
  const headers = { Authorization: `Bearer ${operator}`, "Content-Type": "application/json" };
  const response = await fetch(endpoint + path, { method, headers, body: JSON.stringify(body) });
  const json = await response.json();
  assert.ok([200, 429].includes(response.status), JSON.stringify(json));
  return json;
}

export async function enterToken(page, token) {
  await page.getByLabel("API token").fill(token);
  await press(page, "Use this token");
}

/** Opens a page, and signs in. The test fails if the page has a violation by its end. */
export async function signIn(t, hash, token = operator) {
  const page = await openPage(browser, endpoint, hash, { timezoneId: "Europe/Berlin" });
  t.after(async () => {
    await page.context().close();
    assert.deepEqual(page.violations, []);
  });
  await enterToken(page, token);
  return Object.assign(page, { dialog: page.getByRole("dialog"), notices: page.locator("#notices") });
}

export const visit = (page, hash) => page.goto(`${endpoint}/ui${hash}`);
