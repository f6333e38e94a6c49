// Finds the steps that each node took for a request. After a write is ordered, events refer to a range of log entries
// instead of the request. Only ranges of the entry's own epoch count: a later coordinator may reuse its index.

const STEPS = ["append", "sync", "commit", "confirm", "answer"];
const STEP_SEARCH_MAX = 20000; // the maximum number of events to search in each direction

/** Parses a field of the form `EPOCH.INDEX` into two numbers. Both are NaN if there is no such field. */
function entryId(text, name) {
  const [epoch, index] = (field(text, name) ?? "none").split(".");
  return [Number(epoch), Number(index)];
}

/** The steps of the request that an event belongs to: `[{process, steps: {append: event, …}}]`. */
function stepsOf(trace, event) {
  const rows = new Map();
  const note = (i, step) => {
    const process = trace.process[i];
    if (!rows.has(process)) rows.set(process, { process, steps: {} });
    rows.get(process).steps[step] ??= i;
  };
  if (trace.request[event] >= 0) writeSteps(trace, event, note);
  else if (trace.key[event] >= 0) readSteps(trace, event, note);
  return [...rows.values()].sort((a, b) => a.process - b.process);
}

function writeSteps(trace, event, note) {
  const kind = (i) => trace.kinds[trace.kind[i]];
  let order = -1;
  // If a request was ordered again after a takeover, use the last ordering.
  for (let i = Math.max(0, event - STEP_SEARCH_MAX); i < Math.min(trace.size, event + STEP_SEARCH_MAX); i++) {
    if (trace.request[i] === trace.request[event] && kind(i) === "order") order = i;
  }
  if (order < 0) return;
  const [epoch, index] = entryId(trace.string(trace.text[order]), "version");
  if (Number.isNaN(index)) return;
  note(order, "append");
  for (let i = order; i < Math.min(trace.size, order + STEP_SEARCH_MAX); i++) {
    if (!["append", "fsync", "commit"].includes(kind(i))) continue;
    const text = trace.string(trace.text[i]);
    const [, prev] = entryId(text, "prev");
    const [lastEpoch, last] = entryId(text, "version");
    const reaches = lastEpoch === epoch && last >= index;
    if (kind(i) === "commit" && reaches) note(i, "commit");
    if (kind(i) === "fsync" && reaches && prev < index) note(i, "sync");
    const carries = field(text, "epoch") === `e${epoch}` && prev < index && index <= prev + Number(field(text, "entries"));
    if (kind(i) === "append" && trace.isReceive(i) && carries) note(i, "append");
  }
}

/** Given the answer to a read, notes the nodes whose confirmation arrived between the request and that answer. */
function readSteps(trace, answer, note) {
  const reply = trace.from[answer];
  const isReply = (i) => field(trace.string(trace.text[i]), "dir") === "reply";
  if (reply < 0 || trace.kinds[trace.kind[answer]] !== "read" || !isReply(answer)) return;
  const confirmed = [];
  for (let i = reply - 1; i >= Math.max(0, reply - STEP_SEARCH_MAX); i--) {
    const sent = trace.from[i];
    if (trace.process[i] !== trace.process[reply] || sent < 0) continue;
    if (trace.kinds[trace.kind[i]] === "confirm" && isReply(i)) confirmed.push(sent);
    if (trace.process[sent] !== trace.process[answer] || trace.key[i] !== trace.key[answer]) continue;
    note(reply, "answer");
    return confirmed.forEach((send) => note(send, "confirm"));
  }
}
