// Starts servers with two packages from npm. The arguments are the path of the program and a free port.
const assert = require("node:assert");
const { execFileSync } = require("node:child_process");
const { RedisMemoryServer } = require("redis-memory-server");
const RedisServer = require("redis-server");

const [program, freePort] = process.argv.slice(2);

function check(port) {
  const call = (...words) => execFileSync("redis-cli", ["-p", String(port), ...words], { encoding: "utf8" });
  assert.match(call("INFO"), /keypact_version/);
  assert.equal(call("INCR", "key"), "1\n");
}

async function main() {
  const options = { binary: { systemBinary: program } };
  const servers = await Promise.all([RedisMemoryServer.create(options), RedisMemoryServer.create(options)]);
  for (const server of servers) {
    check(await server.getPort());
    await server.stop();
  }

  // This package takes the word "error" in the output for a failure.
  require("node:fs").writeFileSync("redis.conf", `port ${freePort}\nstop-writes-on-bgsave-error yes\n`);
  const server = new RedisServer({ conf: "redis.conf" });
  await server.open();
  check(freePort);
  await assert.rejects(new RedisServer(Number(freePort)).open(), /Address already in use/);
  await server.close();
}

main();
