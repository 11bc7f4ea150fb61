// A worker on the TypeScript library: `worker.mjs LOG single|batch QUEUE...`. fleet.py describes its log.
import { openSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "tertulia";

const [path, mode, ...queues] = process.argv.slice(2);
const log = openSync(path, "a");
let runs = 0;

function report(event, fields) {
  const at = Number(process.hrtime.bigint()) / 1e9;
  writeSync(log, `${JSON.stringify({ event, at, ...fields })}\n`);
}

async function work(queue, messages) {
  const jobs = messages.map((message) => message.json());
  const { seconds, is_cancellable } = jobs[0];
  const run = runs++;
  report("started", {
    run,
    queue,
    seconds,
    is_cancellable,
    numbers: jobs.map((job) => job.number),
    failures: messages.map((message) => message.failureCount),
  });

  try {
    await sleep(1000 * seconds, null, is_cancellable ? { signal: messages[0].signal } : {});
  } catch (error) {
    report("cancelled", { run });
    throw error;
  }

  report("finished", { run });
}

function onError(error) {
  const isExpected = ["AbortError", "LeaseLost"].includes(error.name) || Boolean(error.retryable);
  report("error", { text: `${error.name}: ${error.message}`, is_expected: isExpected });
}

const handlers = (handler) => Object.fromEntries(queues.map((queue) => [queue, handler(queue)]));
const client = await connect();
report("ready");
if (mode === "batch") {
  await client.consumeBatch(
    handlers((queue) => (messages) => work(queue, messages)),
    { size: 100, maxWait: 0.1, concurrency: 8, standalone: true, onError },
  );
} else {
  await client.consume(
    handlers((queue) => (message) => work(queue, [message])),
    { concurrency: 64, standalone: true, onError },
  );
}
await client.close();
