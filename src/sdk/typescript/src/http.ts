/** Single HTTP requests. The watchdog thread includes this file, so it imports only built-ins. */

import { Agent as HttpAgent, request as httpRequest } from "node:http";
import { Agent as HttpsAgent, request as httpsRequest } from "node:https";
import type { Socket } from "node:net";
import { createSecureContext } from "node:tls";

/** Shorter than that of most servers, which might otherwise close a connection as it is reused. */
const IDLE_TIMEOUT_MS = 4_000;
const JSON_HEADERS = { "content-type": "application/json", "user-agent": "tertulia-node" };

export interface HttpRequest {
  url: string;
  method: string;
  headers: Record<string, string>;
  body: string;
}

export interface HttpResponse {
  status: number;
  headers: ResponseHeaders;
  text: string;
}

/** The headers that the client uses. */
export interface ResponseHeaders {
  retryAfter: string | undefined;
  dispatcher: string | undefined;
  nodeId: string | undefined;
  isNodeStopping: boolean;
}

/** The original error is not kept, because it can hold part of the response. */
export interface NetworkError {
  code: string;
  syscall?: string | undefined;
}

export type HttpResult = HttpResponse | NetworkError;

export interface Progress {
  /** Set only while it is certain that no byte of the request has been written. */
  isConnecting: boolean;
}

/** Never rejects. If it cannot tell what it has written, it leaves `progress` alone. */
export type Http = (
  request: HttpRequest,
  signal: AbortSignal,
  progress?: Progress,
) => Promise<HttpResult>;

/** Idle connections do not keep the process alive. */
export class ConnectionPool {
  readonly #http: HttpAgent;
  readonly #https: HttpsAgent;

  constructor(ca: string[] | undefined) {
    const options = { keepAlive: true, timeout: IDLE_TIMEOUT_MS, autoSelectFamily: true };
    // With a context, the certificates are parsed only once. Other runtimes read only `ca`.
    const trust = ca && { ca, secureContext: createSecureContext({ ca }) };
    this.#http = new HttpAgent(options);
    this.#https = new HttpsAgent({ ...options, ...trust });
  }

  readonly send: Http = ({ url, method, headers, body }, signal, progress) =>
    new Promise<HttpResult>((resolve, reject) => {
      const isSecure = url.startsWith("https:");
      const agent = isSecure ? this.#https : this.#http;
      const options = { method, headers: { ...JSON_HEADERS, ...headers }, agent };
      const request = (isSecure ? httpsRequest : httpRequest)(url, options, (response) => {
        const chunks: Buffer[] = [];
        const status = response.statusCode ?? 0;
        const received = readHeaders((name) => response.headers[name]?.toString());
        response.on("data", (chunk) => chunks.push(chunk));
        response.on("error", reject);
        response.on("end", () => {
          signal.removeEventListener("abort", abort);
          resolve({ status, headers: received, text: Buffer.concat(chunks).toString() });
        });
      });
      const abort = () => {
        reject(signal.reason);
        request.destroy();
      };
      signal.addEventListener("abort", abort);
      if (progress) request.once("socket", (socket) => trackConnecting(socket, isSecure, progress));
      request.on("error", reject).end(body);
    }).catch(toNetworkError);

  close(): void {
    this.#http.destroy();
    this.#https.destroy();
  }
}

/** A new socket holds back what is written to it until its handshake is complete. */
function trackConnecting(socket: Socket, isSecure: boolean, progress: Progress): void {
  if (!socket.connecting) return;

  progress.isConnecting = true;
  socket.once(isSecure ? "secureConnect" : "connect", () => {
    progress.isConnecting = false;
  });
}

export function fetchHttp(send: typeof fetch): Http {
  return async ({ url, method, headers, body }, signal) => {
    try {
      const response = await send(url, {
        method,
        headers: { ...JSON_HEADERS, ...headers },
        body: body || null,
        redirect: "manual",
        signal,
      });
      const received = readHeaders((name) => response.headers.get(name) ?? undefined);
      return { status: response.status, headers: received, text: await response.text() };
    } catch (error) {
      return toNetworkError((error as Error | undefined)?.cause ?? error);
    }
  };
}

function readHeaders(get: (name: string) => string | undefined): ResponseHeaders {
  return {
    retryAfter: get("retry-after"),
    dispatcher: get("x-dispatcher"),
    nodeId: get("x-node-id"),
    isNodeStopping: get("x-node-stopping") !== undefined,
  };
}

function toNetworkError(error: unknown): NetworkError {
  // A host with several addresses has one connection error for each.
  const first = (error as AggregateError | undefined)?.errors?.[0] ?? error;
  const { code, name, message, syscall }: NodeJS.ErrnoException = first ?? {};
  // `fetch` refuses to connect to the ports of some other protocols.
  return { code: message === "bad port" ? message : String(code ?? name), syscall };
}
