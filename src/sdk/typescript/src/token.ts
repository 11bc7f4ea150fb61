/** The token of a client, which a function or a file can renew. */

import { readFile } from "node:fs/promises";
import { AuthenticationError } from "./errors.js";
import { sleep } from "./time.js";

export type TokenFunction = () => string | Promise<string>;

export class Token {
  readonly path: string | undefined;
  readonly isRenewable: boolean;
  readonly #load: TokenFunction;
  #value = "";
  #reading: Promise<AuthenticationError | undefined> | undefined;

  constructor(source: string | TokenFunction | { path: string }) {
    this.isRenewable = typeof source !== "string";
    if (typeof source === "object") {
      this.path = source.path;
      this.#load = () => readFile(source.path, "utf8");
    } else {
      this.#load = () => (typeof source === "string" ? source : source());
    }
  }

  get value(): string {
    return this.#value;
  }

  /** Reads the token, once for all concurrent calls. Returns the error if that fails. */
  async read(timeoutMs: number, stop?: AbortSignal): Promise<AuthenticationError | undefined> {
    const done = new AbortController();
    const finish = () => done.abort();
    stop?.addEventListener("abort", finish);
    const timeout = sleep(timeoutMs, done.signal).then(() => this.#error("timed out"));
    this.#reading ??= this.#read();
    const error = await Promise.race([this.#reading, timeout]);
    this.#reading = undefined;
    stop?.removeEventListener("abort", finish);
    finish();
    return error;
  }

  async #read(): Promise<AuthenticationError | undefined> {
    try {
      const value = (await this.#load()).trim();
      // An HTTP client would quote an invalid header value in its error.
      if (!/^[!-~]+$/.test(value)) return this.#error("did not provide a valid token");
      this.#value = value;
      return undefined;
    } catch (cause) {
      return this.#error(this.path ? "cannot be read" : "failed", cause);
    }
  }

  #error(problem: string, cause?: unknown): AuthenticationError {
    const retryable = this.isRenewable;
    const source = this.path
      ? "the file in tokenFile or TERTULIA_TOKEN_FILE"
      : "the token function";
    const detail = retryable
      ? `${source} ${problem}`
      : "no valid token; pass token, set TERTULIA_TOKEN, or run `tertulia login`";
    return new AuthenticationError({ code: "unauthenticated", detail, retryable, cause });
  }
}
