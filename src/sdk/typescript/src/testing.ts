/// <reference lib="esnext.disposable" preserve="true" />

/** Starts a disposable broker for the tests of an application. */

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { type Client, type ConnectOptions, connect } from "./client.js";
import { checkOptions } from "./options.js";
import { Timer, toMilliseconds } from "./time.js";

const STOP_TIMEOUT_MS = 30_000;
const LOG_LENGTH_MAX = 4_096;

export interface BrokerOptions {
  /** The path of a definitions file, with the queues and topics to create. */
  definitions?: string | undefined;
  /** The path of the program. Default: `TERTULIA_BINARY`, or `tertulia` on the `PATH`. */
  binary?: string | undefined;
  /** Seconds that the broker may take to start. Default: 60. */
  timeout?: number | undefined;
}

export interface Broker extends AsyncDisposable {
  readonly endpoint: string;
  readonly token: string;
  /** The path of the CA certificate. */
  readonly ca: string;
  /** The environment variables with which `connect()` and the CLI find this broker. */
  readonly env: Readonly<Record<string, string>>;
  /** Creates a client, which `stop` closes. */
  connect(options?: ConnectOptions): Promise<Client>;
  /** Stops the broker and deletes its data. That also happens if this process ends. */
  stop(): Promise<void>;
}

/** Starts a real broker on a free loopback port, and resolves once it is ready. */
export async function startBroker(options: BrokerOptions = {}): Promise<Broker> {
  checkOptions("startBroker", options, ["definitions", "binary", "timeout"]);
  const { definitions, binary = process.env.TERTULIA_BINARY || "tertulia", timeout = 60 } = options;
  const timeoutMs = toMilliseconds("timeout", timeout);
  const extra = definitions ? ["--definitions", definitions] : [];
  const child = spawn(binary, ["sandbox", "--exit-with-stdin", ...extra], { env: process.env });
  const closed = new Promise((resolve) => child.on("close", resolve));
  const clients: Client[] = [];
  const stop = async () => {
    await Promise.all(clients.map((client) => client.close()));
    const timer = new Timer(STOP_TIMEOUT_MS, () => child.kill("SIGKILL"));
    child.stdin.destroy();
    await closed;
    timer.cancel();
  };
  try {
    const { endpoint, token, ca } = JSON.parse(await readFirstLine(child, timeoutMs));
    return {
      endpoint,
      token,
      ca,
      env: { TERTULIA_ENDPOINT: endpoint, TERTULIA_TOKEN: token, TERTULIA_CA: ca },
      async connect(overrides = {}) {
        const credentials = overrides.tokenFile ? {} : { token };
        const client = await connect({ endpoints: endpoint, ca, ...credentials, ...overrides });
        clients.push(client);
        return client;
      },
      stop,
      [Symbol.asyncDispose]: stop,
    };
  } catch (error) {
    await stop();
    throw error;
  }
}

function readFirstLine(child: ChildProcessWithoutNullStreams, timeoutMs: number): Promise<string> {
  let log = "";
  let timer: Timer;
  child.stderr.setEncoding("utf8").on("data", (text) => {
    log = (log + text).slice(-LOG_LENGTH_MAX);
  });
  return new Promise<string>((resolve, reject) => {
    const fail = (problem: string) => reject(new Error(`the broker ${problem}\n${log}`.trim()));
    timer = new Timer(timeoutMs, () => fail("did not start in time; increase the timeout"));
    child.on("error", ({ message }) =>
      fail(`cannot be run (${message}); put tertulia on the PATH, or set TERTULIA_BINARY`),
    );
    child.on("close", (status, signal) => fail(`exited with ${signal ?? `status ${status}`}`));
    createInterface({ input: child.stdout }).once("line", resolve);
  }).finally(() => timer.cancel());
}
