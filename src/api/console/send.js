// The dialog for sending a message to a queue or publishing it to a topic.
import { call } from "./api.js";
import { field, showForm } from "./forms.js";
import { html } from "./lib.js";
import { t } from "./text.js";
/** @import { OutgoingMessage } from "tertulia-api" */
/** @import { FormValues } from "./forms.js" */

const BODY_FORMATS = /** @type {const} */ (["text", "json", "base64"]);

/**
 * @param {FormValues} values
 * @returns {OutgoingMessage}
 */
function readMessage(values) {
  const [format] = values.selected("format", BODY_FORMATS);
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
    group_id: values.optional("group_id"),
    priority: values.number("priority"),
    delay_seconds: values.number("delay"),
    ttl_seconds: values.number("ttl"),
  };
}

/**
 * @param {"queue" | "topic"} kind
 * @param {string} name
 */
export function openSendMessage(kind, name) {
  const routingKeyField = field("routing_key", t("routingKey"));
  const secondsOptions = { input: { type: "number", min: 0 } };
  showForm({
    title: t(kind === "queue" ? "send.title" : "publish.title", { name }),
    wide: true,
    fields: html`${field("body", t("body"), { rows: 6 })}
      <div class="pairs">
        ${field("format", t("send.format"), { options: BODY_FORMATS.map((format) => [format, t(`format.${format}`)]) })}
        ${kind === "topic" && routingKeyField}
      </div>
      <details><summary>${t("send.more")}</summary><div class="pairs">
        ${field("content_type", t("contentType"))}${field("group_id", t("groupId"))}
        ${field("delay", t("in.seconds", { label: t("setting.delay_seconds") }), secondsOptions)}
        ${field("ttl", t("in.seconds", { label: t("send.ttl") }), secondsOptions)}
        ${field("priority", t("priority"), { hint: t("priority.hint"), input: { type: "number", min: 0 } })}
        ${field("attributes", t("attributes"), { rows: 3, hint: t("attributes.hint") })}
        ${kind === "queue" && routingKeyField}
      </div></details>`,
    confirm: t(kind === "queue" ? "send.confirm" : "publish.confirm"),
    async run(values) {
      // With a single message, a failure to store it is an error response, so success means it is stored.
      const body = { messages: [readMessage(values)] };
      if (kind === "queue") {
        await call("post", "/v1/queues/{queue}/messages", { path: { queue: name }, body });
        return t("send.done");
      }
      const { results } = await call("post", "/v1/topics/{topic}/messages", { path: { topic: name }, body });
      const n = results[0]?.matched_subscriptions ?? 0;
      return n ? t("publish.done", { n }) : t("publish.noMatch");
    },
  });
}
