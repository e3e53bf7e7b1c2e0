/** A CommonJS Express application, which the tests copy into a project that has the packed client. */

const express = require("express");
const { rateLimit: limitWithStore } = require("express-rate-limit");
const { Client } = require("tallykeep-client");
const { rateLimit, TallykeepStore } = require("tallykeep-client/express");

const client = new Client({ timeoutMs: 60_000 });
const app = express().set("trust proxy", "loopback");
const greet = (_, response) => response.send("hello");

app.get("/", rateLimit({ client, type: "page", limits: { requests: 2, windowMs: 3_600_000 } }), greet);
const store = new TallykeepStore({ client, type: "login" });
app.get("/login", limitWithStore({ limit: 2, windowMs: 3_600_000, store }), greet);
app.get("/order", async (request, response) => {
  await client.log({ type: "order", action: "placed", ip: request.ip, details: { due: new Date(0) } });
  response.json((await client.query({ ip: request.ip })).entries);
});

module.exports = { app, client };
