// A queue and a subscription hold messages alike, under different paths. This hides the difference.
import { call } from "./api.js";
import { isOwner } from "./state.js";
/** @import { MessageState, QueueConfig, QueueView, RedriveRequest, ReleaseRequest, Right } from "tertulia-api" */
/** @import { SubscriptionConfig, SubscriptionView } from "tertulia-api" */
/** @typedef {{state?: MessageState, include?: "body", limit: number, cursor?: string}} Browsing */
/** @typedef {ReturnType<typeof queueCalls> | ReturnType<typeof subscriptionCalls>} Calls */
/** @typedef {QueueView | SubscriptionView} SourceView */

/**
 * @typedef {object} Source
 * @property {string} name `queue`, or `topic/subscription`.
 * @property {string} [queue] The name, if it is a queue.
 * @property {SourceView} view
 * @property {Calls} calls
 * @property {(right: Right) => boolean} may
 */

/** A message that waits for longer than this is taken for stuck. */
export const STUCK_SECONDS = 300;

/** @param {string} queue */
function queueCalls(queue) {
  const path = { queue };
  return {
    view: () => call("get", "/v1/queues/{queue}", { path }),
    /** @param {QueueConfig} body @param {string} etag */
    change: (body, etag = "*") => call("patch", "/v1/queues/{queue}", { path, body, header: { "If-Match": etag } }),
    /** @param {Browsing} query */
    browse: (query) => call("get", "/v1/queues/{queue}/messages", { path, query }),
    /** @param {string} message_id */
    message: (message_id) => call("get", "/v1/queues/{queue}/messages/{message_id}", { path: { queue, message_id } }),
    /** @param {string} message_id @param {ReleaseRequest} body */
    endLease: (message_id, body) =>
      call("post", "/v1/queues/{queue}/messages/{message_id}/releases", { path: { queue, message_id }, body }),
    /** @param {RedriveRequest} body */
    redrive: (body) => call("post", "/v1/queues/{queue}/redrives", { path, body }),
    purge: () => call("delete", "/v1/queues/{queue}/messages", { path }),
  };
}

/** @param {string} topic @param {string} subscription */
function subscriptionCalls(topic, subscription) {
  const path = { topic, subscription };
  const base = "/v1/topics/{topic}/subscriptions/{subscription}";
  return {
    view: () => call("get", base, { path }),
    /** @param {SubscriptionConfig} body @param {string} etag */
    change: (body, etag = "*") => call("patch", base, { path, body, header: { "If-Match": etag } }),
    /** @param {Browsing} query */
    browse: (query) => call("get", `${base}/messages`, { path, query }),
    /** @param {string} message_id */
    message: (message_id) => call("get", `${base}/messages/{message_id}`, { path: { ...path, message_id } }),
    /** @param {string} message_id @param {ReleaseRequest} body */
    endLease: (message_id, body) =>
      call("post", `${base}/messages/{message_id}/releases`, { path: { ...path, message_id }, body }),
    /** @param {RedriveRequest} body */
    redrive: (body) => call("post", `${base}/redrives`, { path, body }),
    purge: () => call("delete", `${base}/messages`, { path }),
  };
}

/** The queue into which a subscription delivers. Its messages are looked at there. @param {SourceView} view */
export const linkOf = (view) => ("topic" in view ? view.config.deliver_to : undefined);

/** @param {string} name `queue`, or `topic/subscription`. @returns {Promise<Source>} */
export async function loadSource(name) {
  const [first = "", subscription] = name.split("/");
  const calls = subscription ? subscriptionCalls(first, subscription) : queueCalls(first);
  const view = await calls.view();
  /** @param {Right} right */
  const applies = (right) => (linkOf(view) ? right === "manage" : right !== "send");
  /** @param {Right} right */
  const may = (right) => ("my_rights" in view ? view.my_rights.includes(right) : applies(right) && isOwner(view));
  return { name, queue: subscription ? undefined : name, view, calls, may };
}

/** The address of the page of a queue or subscription. @param {string} name */
export const hrefOf = (name) =>
  name.includes("/") ? `#/topics/${name.replace("/", "/subscriptions/")}` : `#/queues/${name}`;
