// Usage: sender.mjs QUEUE INTERVAL KIND... See sender.py.
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "tertulia";

const [queue, interval, ...kinds] = process.argv.slice(2);
const sharedClient = await connect();

function report(event, name) {
  console.log(event, name, Date.now() / 1000);
}

async function send(kind, name) {
  const client = kind === "unwritten" ? await connect() : sharedClient;

  report("start", name);
  try {
    await client.send(queue, name, { idempotent: kind === "keyed" });
    report("end", name);
  } catch {
    report("error", name);
  }

  if (client !== sharedClient) await client.close();
}

for (let number = 0; ; number++) {
  const kind = kinds[number % kinds.length];
  void send(kind, `${kind}-${number}`);
  await sleep(1000 * interval);
}
