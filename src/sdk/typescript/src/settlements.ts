/** The wire format of acknowledgments, extensions and releases. */

import { Batcher, type Entry, entryFailure, type Operation } from "./batcher.js";
import { ATTEMPT_TIMEOUT_MS, type Transport } from "./transport.js";

const BATCH_SIZE_MAX = 1_000;
const REASON_LENGTH_MAX = 1_024;
const EXTENSION_TIMEOUT_MIN_MS = 1_000;
/** In the order of the results in a response. */
const ACTIONS = ["ack", "extend", "release"] as const;

export interface Settlement extends Operation {
  action: (typeof ACTIONS)[number];
  /** The timeout of one attempt, if it is shorter than usual. */
  timeoutMs?: number;
}

export interface Release {
  outcome: "requeue" | "failed" | "poison";
  reason?: string | undefined;
  delaySeconds?: number | undefined;
}

interface SettlementEntry extends Entry {
  lease_remaining_ms?: number;
}

/** The result of an extension is the time left on the lease, in milliseconds. */
export type SettlementBatcher = Batcher<Settlement, number | undefined>;

export function encodeAck(receipt: string): Settlement {
  return { action: "ack", json: JSON.stringify(receipt) };
}

export function encodeExtension(receipt: string, seconds: number): Settlement {
  // If a node hangs, there must be time to try another before the lease expires.
  const timeoutMs = Math.max((seconds * 1000) / 3, EXTENSION_TIMEOUT_MIN_MS);
  return { action: "extend", json: JSON.stringify({ receipt, lease_seconds: seconds }), timeoutMs };
}

export function encodeRelease(receipt: string, release: Release): Settlement {
  const { outcome, reason, delaySeconds } = release;
  const item = {
    receipt,
    outcome,
    reason: reason && truncate(reason),
    delay_seconds: delaySeconds,
  };
  return { action: "release", json: JSON.stringify(item) };
}

/** The broker counts code points, and rejects the lone surrogates that UTF-8 encoding replaces. */
function truncate(reason: string): string {
  const wellFormed = Buffer.from(reason.slice(0, 2 * REASON_LENGTH_MAX)).toString();
  return [...wellFormed].slice(0, REASON_LENGTH_MAX).join("");
}

export function createSettlementBatcher(transport: Transport, path: string): SettlementBatcher {
  return new Batcher<Settlement, number | undefined>(
    transport,
    (settlements) => {
      const lists = ACTIONS.map((action) => settlements.filter((item) => item.action === action));
      const fields = lists.map((list, i) => `"${ACTIONS[i]}":[${list.map((s) => s.json).join()}]`);
      const timeouts = settlements.map((item) => item.timeoutMs ?? Infinity);
      return {
        method: "POST",
        path,
        body: `{${fields.join()}}`,
        timeoutMs: Math.min(ATTEMPT_TIMEOUT_MS, ...timeouts),
        parse(json) {
          const { results } = json as { results: SettlementEntry[] };
          const entries = new Map(lists.flat().map((item, index) => [item, results[index]]));
          return settlements.map((item) => {
            const entry = entries.get(item) as SettlementEntry;
            if (entry.status === "done") return entry.lease_remaining_ms;
            return entryFailure(entry, ["lost", "invalid", "rejected"].includes(entry.status));
          });
        },
      };
    },
    BATCH_SIZE_MAX,
  );
}
