// Processes the messages from send.mjs until it receives SIGINT or SIGTERM.
import { setTimeout } from "node:timers/promises";
import { connect, Reject } from "tertulia";

/** @param {import("tertulia").Message} message */
async function sendEmail(message) {
  const { to } = message.json();
  if (!to.includes("@")) throw new Reject("the recipient is not an email address");
  // Pass the signal to slow operations, so that they stop if the handler is cancelled.
  await setTimeout(100, undefined, { signal: message.signal });
  console.log(`emailed ${to}`);
}

const client = await connect();
await client.ensureQueue("emails");
await client.consume("emails", sendEmail, { concurrency: 8, standalone: true });
await client.close();
