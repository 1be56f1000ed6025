// Serves the editor, and connects its pages to one Keypact node.

import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { fileURLToPath } from "node:url";
import { parseArgs } from "node:util";
import { build } from "esbuild";
import { WebSocketServer } from "ws";
import { CLOSE, UPDATE_BYTES_MAX } from "./protocol.js";
import { Room } from "./room.js";
import { ensureKeyspace } from "./store.js";

const USAGE = "usage: node bridge.js [--keypact URL] [--port N] [--host ADDRESS] [--origin URL]... [--compact-after N]";
const CONNECTIONS_MAX = 1000;
const CONTENT_POLICY = "default-src 'self'; style-src 'unsafe-inline'; frame-ancestors 'none'";

/** @param {string} flag @param {string} text @param {number} max */
function integer(flag, text, max) {
  if (!/^[1-9]\d*$/.test(text) || Number(text) > max) throw new Error(`${flag} must be from 1 to ${max}`);
  return Number(text);
}

/** @param {string} text */
function origin(text) {
  if (!/^https?:\/\//.test(text) || !URL.canParse(text)) throw new Error("--origin must be an http or https URL");
  return new URL(text).origin;
}

function parseOptions() {
  const { values } = parseArgs({
    options: {
      keypact: { type: "string", default: process.env.KEYPACT_URL ?? "redis://127.0.0.1:7001" },
      port: { type: "string", default: "8001" },
      host: { type: "string", default: "127.0.0.1" },
      origin: { type: "string", multiple: true },
      "compact-after": { type: "string", default: "200" },
      help: { type: "boolean" },
    },
  });
  if (!/^rediss?:\/\//.test(values.keypact)) throw new Error("--keypact must be a redis:// or rediss:// URL");
  const port = integer("--port", values.port, 65_535);
  const origins = (values.origin ?? [`http://127.0.0.1:${port}`, `http://localhost:${port}`]).map(origin);
  const updatesMax = integer("--compact-after", values["compact-after"], 1000);
  return { url: values.keypact, host: values.host, help: values.help, port, origins, updatesMax };
}

async function createFileServer() {
  const entryPoints = [fileURLToPath(new URL("page.js", import.meta.url))];
  const bundle = await build({ entryPoints, bundle: true, minify: true, format: "esm", write: false });
  const files = new Map([
    ["/", { type: "text/html", body: await readFile(new URL("index.html", import.meta.url), "utf8") }],
    ["/page.js", { type: "text/javascript", body: bundle.outputFiles[0].text }],
  ]);
  return createServer({ keepAlive: true, keepAliveInitialDelay: 60_000 }, ({ url = "" }, response) => {
    const file = files.get(url.split("?")[0]);
    if (file) response.writeHead(200, { "Content-Type": `${file.type}; charset=utf-8`, "Content-Security-Policy": CONTENT_POLICY }).end(file.body);
    else response.writeHead(404).end("Not found\n");
  });
}

async function main() {
  const { url, host, help, port, origins, updatesMax } = parseOptions();
  if (help) return console.log(USAGE);
  await ensureKeyspace(url).catch((error) => {
    throw new Error(`cannot use Keypact: ${error.message || error.code}`);
  });
  const server = await createFileServer();
  server.maxConnections = CONNECTIONS_MAX;
  await once(server.listen(port, host), "listening");

  /** @type {Map<string, Room>} */
  const rooms = new Map();
  new WebSocketServer({ server, maxPayload: UPDATE_BYTES_MAX }).on("connection", (page, request) => {
    page.on("error", (error) => console.warn(`page: ${error.message}`));
    // Any web site can open a WebSocket to loopback. Refusing after the handshake lets the page show the reason.
    if (!origins.includes(request.headers.origin ?? "")) return page.close(CLOSE.refused, "this origin is not allowed; see --origin");
    const name = request.url?.match(/^\/documents\/([\w-]{1,64})$/)?.[1];
    if (!name) return page.close(CLOSE.refused, "a document name has 1 to 64 of the characters A-Z a-z 0-9 _ -");
    const room = rooms.get(name) ?? new Room({ url, name, updatesMax, onClose: () => rooms.delete(name) });
    rooms.set(name, room);
    room.join(page);
  });
  console.log(`Open ${origins[0]}`);
}

main().catch((error) => {
  console.error(`error: ${error.message}\n${USAGE}`);
  process.exitCode = 1;
});
