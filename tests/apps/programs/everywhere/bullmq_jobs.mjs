// BullMQ: a producer and a worker of jobs, delayed jobs and flows. journal.py describes the events.
import assert from "node:assert/strict";
import { appendFileSync, existsSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { FlowProducer, Queue, Worker } from "bullmq";

const { REDIS_URLS: url, REGION, JOURNAL, PAUSE } = process.env;
const connection = { url };
const note = (event, name) => appendFileSync(JOURNAL, `${event} ${name} ${REGION} ${Date.now() / 1000}\n`);
const partsOf = (name) => [`${name}/0`, `${name}/1`];

async function run(job) {
  if (job.name.endsWith("flow")) assert.deepEqual(Object.values(await job.getChildrenValues()).sort(), partsOf(job.name));
  // As with one Redis, the nearest worker wins the race for a job whenever it is idle. Keep it busy, so that all get work.
  await setTimeout(80);
  note("ran", job.name);
  return job.name;
}

const queue = new Queue("jobs", { connection });
const flows = new FlowProducer({ connection });
for (const each of [queue, flows, new Worker("jobs", run, { connection })]) each.on("error", console.error);
const senders = Object.entries({
  plain: (name) => queue.add(name, {}),
  delayed: (name) => queue.add(name, {}, { delay: 500 }),
  flow: (name) => flows.add({ name, queueName: "jobs", children: partsOf(name).map((name) => ({ name, queueName: "jobs" })) }),
});

for (let number = 0; ; number++) {
  await setTimeout(400);
  if (existsSync(PAUSE)) continue;
  const [kind, send] = senders[number % senders.length];
  const name = `${REGION}-${number}-${kind}`;
  note("tried", name);
  await send(name).then(() => note("sent", name), console.error);
}
