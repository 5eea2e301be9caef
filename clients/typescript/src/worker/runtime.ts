/** The parts of Node.js that the client uses. Nothing imports them, so it loads in any runtime and bundler. */

interface Process {
  env: Record<string, string | undefined>;
  execArgv?: string[];
  versions?: { undici?: string };
  pid: number;
  uptime(): number;
  getBuiltinModule?(name: string): unknown;
  on(event: "exit", listener: (code: number) => void): unknown;
  on(signal: string, listener: (signal: string) => void): unknown;
  off(signal: string, listener: (signal: string) => void): unknown;
  exit(code: number): never;
  emitWarning?(text: string, type: string): void;
}

export interface Thread {
  postMessage(message: unknown): void;
  on(event: "error", listener: (error: unknown) => void): unknown;
  unref(): void;
}

interface Modules {
  async_hooks: {
    AsyncResource: new (type: string) => { runInAsyncScope<T>(call: () => T): T };
    AsyncLocalStorage: new <Store>() => {
      run<T>(store: Store, call: () => T): T;
      getStore(): Store | undefined;
    };
  };
  buffer: { Buffer: { concat(parts: Uint8Array[]): Uint8Array } };
  diagnostics_channel: {
    subscribe(name: string, listener: (message: object) => void): void;
    unsubscribe(name: string, listener: (message: object) => void): void;
    hasSubscribers(name: string): boolean;
  };
  util: { inspect(value: unknown, options: object): string };
  os: { constants: { signals: Record<string, number> }; hostname(): string };
  v8: { promiseHooks: { createHook(hooks: object): () => void } };
  worker_threads: { Worker: new (source: string, options: object) => Thread };
  zlib: { gunzipSync(bytes: Uint8Array): Uint8Array };
}

export const { process } = globalThis as { process?: Process };

/** Returns a module of Node.js, if this runtime has it. */
export function builtin<Name extends keyof Modules>(name: Name): Modules[Name] | undefined {
  return process?.getBuiltinModule?.(`node:${name}`) as Modules[Name] | undefined;
}

/** Returns a function that makes each call with the present values of every `AsyncLocalStorage`, as its own copy. */
export function inCopiesOfContext(): <T>(call: () => T) => T {
  const Resource = builtin("async_hooks")?.AsyncResource;
  if (!Resource) return (call) => call();
  const original = new Resource("falconq.worker");
  return (call) => original.runInAsyncScope(() => new Resource("falconq.job").runInAsyncScope(call));
}
