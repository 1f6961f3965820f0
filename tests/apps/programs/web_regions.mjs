// One Express or socket.io server in each of three regions, through a partition of the last: node web_regions.mjs LIBRARY
import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";
import { createAdapter } from "@socket.io/redis-adapter";
import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";
import { Server } from "socket.io";
import { io } from "socket.io-client";

const inEachRegion = (start) => Promise.all(process.env.REDIS_URLS.split(" ").map(start));
const connect = (url) => createClient({ url }).connect();

async function waitFor(condition) {
  while (!(await condition())) await sleep(20);
}

async function network(action) {
  const request = `${process.env.REQUESTS}/${action}`;
  writeFileSync(request, "");
  await waitFor(() => !existsSync(request));
}

async function listen(server) {
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

async function sessions() {
  const sites = await inEachRegion(async (url) => {
    const store = new RedisStore({ client: await connect(url) });
    const app = express().use(session({ store, secret: "test", resave: true, saveUninitialized: false }));
    app.get("/in", (request, response) => response.send((request.session.user = "ada")));
    app.get("/out", (request, response) => request.session.destroy(() => response.end()));
    app.get("/", (request, response) => response.send(request.session.user ?? "nobody"));
    return listen(createServer(app));
  });
  const get = async (url, cookie) => (await fetch(url, { headers: { cookie } })).text();
  const logIn = async () => (await fetch(`${sites[0]}/in`)).headers.get("set-cookie").split(";")[0];
  const [leaving, staying] = [await logIn(), await logIn()];
  await waitFor(async () => (await get(sites[2], staying)) === "ada");
  await network("cut");
  await get(`${sites[0]}/out`, leaving);
  assert.equal(await get(sites[2], leaving), "ada");
  await network("heal");
  for (const site of sites) assert.deepEqual([await get(site, leaving), await get(site, staying)], ["nobody", "ada"]);
}

async function sockets() {
  const regions = await inEachRegion(async (url) => {
    const [http, heard] = [createServer(), []];
    const server = new Server(http, { adapter: createAdapter(await connect(url), await connect(url)) });
    await once(io(await listen(http)).on("news", (text) => heard.push(text)), "connect");
    return { server, heard };
  });
  const { server } = regions[0];
  for (const [action, reached] of [["heal", 3], ["cut", 2], ["heal", 3]]) {
    await network(action);
    await waitFor(async () => (await server.sockets.adapter.serverCount()) === reached);
    assert.equal((await server.fetchSockets()).length, reached);
    server.emit("news", action);
    await waitFor(() => regions.slice(0, reached).every(({ heard }) => heard.length));
    assert.deepEqual(regions.flatMap(({ heard }) => heard.splice(0)), Array(reached).fill(action));
  }
}

await { "express-session": sessions, "socket.io": sockets }[process.argv[2]]();
process.exit(0);
