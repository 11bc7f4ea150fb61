// Creates the queue `emails` and sends three messages to it in one request.
import { connect } from "tertulia";

const client = await connect();
await client.ensureQueue("emails");
const recipients = ["ana@example.com", "ben@example.com", "not an address"];
const ids = await Promise.all(
  recipients.map((to) => client.send("emails", { to }, { idempotent: true })),
);
console.log(`sent ${ids.length} messages`);
await client.close();
