// ioredis and node-redis through Sentinel and as cluster clients. fleet.py describes what a client does.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, Redis } from "ioredis";
import { createCluster, createSentinel } from "redis";

const { AUTHORITY, MASTER, PASSWORD: password, SEEDS, SENTINELS } = process.env;
const addresses = (text) => text.split(" ").map((each) => each.split(":")).map(([host, port]) => ({ host, port: +port }));
const tls = { ca: readFileSync(AUTHORITY) };
const login = (name) => ({ name, password, socket: { tls: true, ...tls } });

function sentinel(connectionName, role) {
  return new Redis({
    sentinels: addresses(SENTINELS), name: MASTER, role, connectionName, failoverDetector: true,
    password, sentinelPassword: password, tls, sentinelTLS: tls, enableTLSForSentinelMode: true,
  });
}

const clients = {
  "ioredis-sentinel": (name) => sentinel(name, "master"),
  "ioredis-cluster": (name) => new Cluster(addresses(SEEDS), { redisOptions: { connectionName: name, password, tls } }),
  "noderedis-sentinel": (name) => createSentinel({
    name: MASTER, sentinelRootNodes: addresses(SENTINELS), nodeClientOptions: login(name), sentinelClientOptions: login(),
  }),
  "noderedis-cluster": (name) => createCluster({
    rootNodes: addresses(SEEDS).map((socket) => ({ socket })), defaults: login(name),
    topologyRefreshOnReconnectionAttemptStrategy: 500,
  }),
};

async function work(name) {
  const client = clients[name](name);
  client.on("error", (error) => console.log(name, String(error)));
  if (name.startsWith("noderedis")) await client.connect();
  for (let round = 1; ; round++, await sleep(100)) {
    const key = `${name}:${round}`, value = String(round).padEnd(round % 50 ? 0 : 1 << 18);
    try {
      await client.set(key, value);
      console.log(`ACK ${name} ${round} ${Date.now()}`);
      if ((await client.get(key)) !== value) console.log("STALE", key);
    } catch (error) {
      console.log("FAILED", name, error.message);
    }
  }
}

const replica = sentinel("ioredis-replica", "slave");
assert.equal((await replica.role())[0], "slave");
replica.disconnect();
await Promise.all(process.argv.slice(2).map(work));
