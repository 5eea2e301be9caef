// Lets a case move the monotonic clock forward. It must be imported before the client, which keeps the clock it finds.
const now = performance.now.bind(performance);
let skippedMs = 0;
performance.now = () => now() + skippedMs;

export function skip(ms) {
  skippedMs += ms;
}
