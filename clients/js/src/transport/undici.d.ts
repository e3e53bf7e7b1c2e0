declare module "undici/lib/dispatcher/pool.js" {
  export { Pool as default } from "undici";
}

declare module "undici/lib/core/connect.js" {
  import type { buildConnector } from "undici";

  /** undici's own types omit that a connector returns its socket. */
  export default function build(
    options: buildConnector.BuildOptions,
  ): (...args: Parameters<buildConnector.connector>) => import("node:net").Socket;
}
