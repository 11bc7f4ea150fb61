// Sending a message to a queue, and publishing one to a topic.
import { call } from "./api.js";
import { ask, field } from "./forms.js";
import { html } from "./lib.js";
import { t } from "./text.js";
/** @import { OutgoingMessage } from "tertulia-api" */
/** @import { Values } from "./forms.js" */

const FORMATS = /** @type {const} */ (["text", "json", "base64"]);

/** @param {Values} values @returns {OutgoingMessage} */
function readMessage(values) {
  const [format] = values.chosen("format", FORMATS);
  const body = values.text("body");
  try {
    if (format === "json") JSON.parse(body);
  } catch {
    throw new Error(t("send.notJson"));
  }
  return {
    ...(format === "base64" ? { body_base64: body.replace(/\s/g, "") } : { body }),
    content_type: values.optional("content_type") ?? (format === "json" ? "application/json" : undefined),
    attributes: values.pairs("attributes"),
    routing_key: values.optional("routing_key"),
    group: values.optional("group"),
    delay_seconds: values.number("delay"),
    ttl_seconds: values.number("ttl"),
  };
}

/** @param {"queue" | "topic"} kind @param {string} name */
export function send(kind, name) {
  const routingKey = field("routing_key", t("routingKey"));
  const seconds = { input: { type: "number", min: 0 } };
  ask({
    title: t(kind === "queue" ? "send.title" : "publish.title", { name }),
    wide: true,
    fields: html`${field("body", t("body"), { rows: 6 })}
      <div class="pairs">
        ${field("format", t("send.format"), { options: FORMATS.map((format) => [format, t(`format.${format}`)]) })}
        ${kind === "topic" && routingKey}
      </div>
      <details><summary>${t("send.more")}</summary><div class="pairs">
        ${field("content_type", t("contentType"))}${field("group", t("group"))}
        ${field("delay", t("in.seconds", { label: t("setting.delay_seconds") }), seconds)}
        ${field("ttl", t("in.seconds", { label: t("send.ttl") }), seconds)}
        ${field("attributes", t("attributes"), { rows: 3, hint: t("attributes.hint") })}
        ${kind === "queue" && routingKey}
      </div></details>`,
    confirm: t(kind === "queue" ? "send.confirm" : "publish.confirm"),
    async run(values) {
      // A single message that is not stored is a refusal, so an answer means that it is safe.
      const body = { messages: [readMessage(values)] };
      if (kind === "queue") {
        await call("post", "/v1/queues/{queue}/messages", { path: { queue: name }, body });
        return t("send.done");
      }
      const { results } = await call("post", "/v1/topics/{topic}/messages", { path: { topic: name }, body });
      const n = results[0]?.matched_subscriptions ?? 0;
      return n ? t("publish.done", { n }) : t("publish.unwanted");
    },
  });
}
