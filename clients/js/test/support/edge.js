/** Prints the value of the expression in argv[2], which may call `tryAll`, in the runtime of Next.js middleware. */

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

// Next.js defines the APIs of Node.js as functions that throw, so their presence proves nothing.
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
// Like the server of a framework, this runtime would run for as long as an entry is resent.
process.stdout.write(`${JSON.stringify(result)}\n`, () => process.exit());
