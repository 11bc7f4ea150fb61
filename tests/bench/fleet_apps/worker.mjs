// Usage: worker.mjs QUEUE OPTIONS. Each job has a name, and sleeps without checking for cancellation.
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "tertulia";

function report(event, name) {
  console.log(event, name, Date.now() / 1000);
}

async function handle(message) {
  const [name, seconds] = message.text().split(" ");
  if (message.suspect) report("suspect", name);

  report("start", name);
  await sleep(1000 * seconds);
  report("end", name);
}

const client = await connect();
await client.consume(process.argv[2], handle, { standalone: true, ...JSON.parse(process.argv[3]) });
await client.close();
