/**
 * Evaluates the expression in argv[2] inside the edge runtime that Next.js uses for middleware, and prints the result
 * as JSON. The expression may call `tryAll` from application.js.
 */

import { fileURLToPath } from "node:url";

import { EdgeVM } from "@edge-runtime/vm";
import { build } from "esbuild";

const { outputFiles } = await build({
  entryPoints: [fileURLToPath(new URL("application.js", import.meta.url))],
  conditions: ["edge-light"],
  globalName: "application",
  bundle: true,
  write: false,
});

// Next.js replaces Node.js APIs with functions that throw. Do the same here, to test that the client does not mistake
// this runtime for Node.js.
function unsupported() {
  throw new Error("A Node.js API is used which is not supported in the Edge Runtime");
}
const stubs = {
  setImmediate: unsupported,
  clearImmediate: unsupported,
  process: { env: { ...process.env }, on: unsupported, nextTick: unsupported },
};
const runtime = new EdgeVM({ extend: (context) => Object.assign(context, stubs) });
const result = await runtime.evaluate(`${outputFiles[0].text}; const { tryAll } = application; ${process.argv[2]}`);
// Exit explicitly, because the client's pending retries would keep the process alive.
process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit());
