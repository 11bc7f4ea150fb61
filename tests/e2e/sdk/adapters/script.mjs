// A worker as a user would write it: `script.mjs hang|outlast|raise|wait QUEUE none|handler|server|standalone`. See `Driver.script`.
import { existsSync } from "node:fs";
import { createServer } from "node:http";
import { setTimeout } from "node:timers/promises";
import { connect } from "tertulia";

const [action, queue, host] = process.argv.slice(2);
const server = createServer();
if (["handler", "server"].includes(host)) server.listen(0, "127.0.0.1");
for (const signal of host === "handler" ? ["SIGINT", "SIGTERM"] : []) {
  process.once(signal, () => {
    console.log("the host got the signal");
    server.close();
  });
}

async function handle(message) {
  console.log("handling", message.text(), message.suspect ? "alone" : "together");
  if (action === "raise") throw new Error("out of coffee");
  while (!existsSync(`${queue}.finish`)) await setTimeout(50);
}

const client = await connect();
const limits = { hang: { maxProcessing: 1, grace: 1 }, outlast: { concurrency: 3, grace: 0 } };
const options = limits[action] ?? { prefetch: 1, grace: 3600 };
await client.consume(queue, handle, { ...options, standalone: host === "standalone" });
// An application cleans up after `consume`, which takes time.
await setTimeout(100);
console.log("consume returned");
