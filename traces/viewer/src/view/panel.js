// The details panel: the selected event with its vector clock and messages, the spans of its request, and warnings.

const $ = (id) => document.getElementById(id);
const number = new Intl.NumberFormat("en");
const count = (n, one, many = `${one}s`) => `${number.format(n)} ${n === 1 ? one : many}`;

/** Creates an element with attributes, handlers and children. Strings always become text, never HTML. */
function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "style") element.style.cssText = value;
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined && child !== false));
  return element;
}

const swatch = (name) => make("i", { class: `swatch ${name}` });
const coneLegend = (cone) => [["past", "possible causes", cone.before], ["future", "possible effects", cone.after], ["concurrent", "concurrent", cone.concurrent]]
  .map(([colour, name, total]) => make("span", {}, swatch(colour), `${name} ${number.format(total)}`));
const SPANS_MAX = 80;

class Panel {
  constructor(page) {
    this.page = page;
    this.findingsShown = false;
  }

  /** Describes an event: `store.write send`, `store.write receive`, or the kind of a local event. */
  describe(i) {
    const { trace } = this.page;
    const call = trace.calls[trace.call[i]];
    if (trace.isReceive(i)) return `${call} receive`;
    return trace.isSend(i) ? `${call} send` : call;
  }

  eventButton(i, from) {
    const { trace } = this.page;
    const away = trace.at[i] - trace.at[from];
    return make(
      "button",
      { type: "button", "data-goto": i, onclick: () => this.page.follow(i) },
      make("span", {}, `${this.describe(i)} · ${trace.processes[trace.process[i]].name}`),
      make("small", {}, `${away < 0 ? "−" : "+"}${duration(Math.abs(away))}`),
    );
  }

  show() {
    const { selected } = this.page.diagram;
    const panel = $("panel");
    for (const name of ["event", "past", "future", "concurrent"]) delete panel.dataset[name];
    if (selected < 0) $("event").replaceChildren(...this.summary());
    else {
      const cone = this.page.diagram.cone;
      Object.assign(panel.dataset, { event: selected, past: cone.before, future: cone.after, concurrent: cone.concurrent });
      $("event").replaceChildren(...this.eventParts(selected, cone));
    }
    this.showSpans();
    this.showFindings();
  }

  summary() {
    const { trace } = this.page;
    const facts = [
      ["start", trace.wallTime(trace.first)],
      ["duration", duration(trace.last - trace.first)],
      ["contents", `${count(trace.size, "event")}, ${count(trace.messageTotal, "message")}, ${count(trace.spans.size, "span")}`],
    ];
    if (this.page.quiet) facts.push(["hidden", `${count(trace.backgroundTotal, "event")} of background traffic`]);
    const timeline = trace.timeline.map(([event, took, text, answer], n) => {
      const parts = [make("span", {}, text), make("small", {}, took === null ? "" : duration(took))];
      const title = formatTime(trace.at[event], 1, trace);
      const onclick = () => {
        if (answer === undefined) this.page.follow(event);
        else this.page.showRequest(event, answer);
        this.page.chapters.open(trace.chapters.findIndex(({ entry }) => entry === n));
      };
      return make("li", {}, make("button", { type: "button", title, "data-goto": event, "data-answer": answer, onclick }, ...parts));
    });
    return [
      timeline.length ? make("h2", {}, "Summary") : "",
      make("ul", { class: "events", id: "timeline" }, ...timeline),
      make("h2", {}, "Trace"),
      make("dl", { class: "facts" }, ...facts.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)])),
      make("p", { class: "note" }, "Select an event to highlight its possible causes and effects."),
    ];
  }

  eventParts(i, cone) {
    const { trace } = this.page;
    const p = trace.process[i];
    const process = trace.processes[p];
    const parts = [
      make("button", { type: "button", class: "link back", onclick: () => this.page.select(-1) }, "‹ Summary"),
      make("h2", {}, this.describe(i)),
      make("p", { class: "where" }, [process.name, process.node !== process.host && process.node, LEVELS[trace.level[i]]].filter(Boolean).join(" · ")),
      make("p", { class: "where", title: trace.wallTime(trace.at[i]) }, `${formatTime(trace.at[i], 1, trace)} · ${trace.wallTime(trace.at[i]).slice(11)}`),
      process.note ? make("p", { class: "note" }, process.note) : "",
      this.stepTable(i),
      this.fieldList(i),
    ];
    parts.push(make("div", { class: "cone" }, ...coneLegend(cone)));
    if (trace.from[i] >= 0) {
      parts.push(make("h3", {}, "Received from"), make("ul", { class: "events", id: "came" }, make("li", {}, this.eventButton(trace.from[i], i))));
    } else if (trace.isReceive(i)) parts.push(make("p", { class: "note" }, "The send event of this message is not in the trace."));
    const led = [];
    for (let r = trace.firstReceive[i]; r >= 0; r = trace.nextReceive[r]) led.push(make("li", {}, this.eventButton(r, i)));
    if (led.length) parts.push(make("h3", {}, "Received by"), make("ul", { class: "events", id: "led" }, ...led));
    else if (trace.isSend(i)) parts.push(make("p", { class: "note" }, "The receive event of this message is not in the trace."));
    const own = trace.all.start[p] + trace.position[i];
    const neighbour = (k, name) => {
      const there = k >= trace.all.start[p] && k < trace.all.start[p + 1];
      return make("button", { type: "button", disabled: !there, onclick: () => this.page.follow(trace.all.events[k]) }, name);
    };
    parts.push(make("div", { class: "steps" }, neighbour(own - 1, "‹ Previous"), neighbour(own + 1, "Next ›"), make("button", { type: "button", onclick: () => this.page.zoomToSelected() }, "Zoom to event")));
    parts.push(make("h3", {}, "Vector clock"), this.clockList(i, cone));
    return parts;
  }

  /** For an event of a request, builds a table of when each node took each step, relative to the first step. */
  stepTable(event) {
    const { trace } = this.page;
    const rows = stepsOf(trace, event);
    if (!rows.length) return "";
    const names = STEPS.filter((name) => rows.some((row) => name in row.steps));
    const zero = Math.min(...rows.flatMap((row) => Object.values(row.steps).map((i) => trace.at[i])));
    const cell = (i) => make("td", {}, i === undefined ? "–" : make("button", { type: "button", class: "link", "data-goto": i, onclick: () => this.page.follow(i) }, `+${duration(trace.at[i] - zero)}`));
    const line = ({ process, steps }) => make("tr", {}, make("th", { scope: "row" }, trace.processes[process].host), ...names.map((name) => cell(steps[name])));
    const head = make("tr", {}, make("td"), ...names.map((name) => make("th", { scope: "col" }, name)));
    return make("table", { id: "steps" }, make("thead", {}, head), make("tbody", {}, ...rows.map(line)));
  }

  fieldList(i) {
    const { trace } = this.page;
    const list = make("dl", { class: "fields", id: "text", "data-text": trace.string(trace.text[i]) });
    const rows = fields(trace.string(trace.text[i]));
    for (const name of ["request", "key"]) {
      const value = trace.string(trace[name][i]);
      if (trace[name][i] >= 0 && !rows.some((row) => row.name === name)) rows.unshift({ name, value });
    }
    for (const { name, value } of rows) {
      if (!name) {
        list.append(make("dd", { class: "words" }, value));
        continue;
      }
      const filters = name === "key" || name === "request";
      const link = filters && make("button", { type: "button", class: "link", title: `Show only this ${name}`, onclick: () => this.page.setTerm(name, value) }, value);
      list.append(make("dt", {}, name), make("dd", {}, link || value));
    }
    return list;
  }

  clockList(i, cone) {
    const { trace } = this.page;
    const own = trace.process[i];
    const rows = [];
    const others = trace.processes.map((_, p) => p).filter((p) => p !== own);
    [own, ...others].forEach((p) => {
      const process = trace.processes[p];
      const place = p === own ? trace.position[i] : cone.past[p];
      if (place < 0) return;
      rows.push(make("div", { class: p === own ? "own" : null, "data-process": process.name }, make("span", { title: process.name }, process.name), number.format(trace.countOf(p, place))));
    });
    return make("div", { class: "clock", id: "clock" }, ...rows);
  }

  // ---- spans

  /** The request of the selected event, or else the request in the search, or -1. */
  currentRequest() {
    const { selected, lists } = this.page.diagram;
    const { request, strings } = this.page.trace;
    if (selected >= 0 && request[selected] >= 0) return request[selected];
    const term = lists.terms.find((t) => t.field === "request" && !t.not);
    return term ? strings.indexOf(term.value) : -1;
  }

  spansOf(request) {
    const found = [];
    if (request < 0) return found;
    const { spans, strings } = this.page.trace;
    if (!this.firstSpan) {
      this.firstSpan = new Int32Array(strings.length).fill(-1);
      this.nextSpan = new Int32Array(spans.size).fill(-1);
      for (let s = spans.size - 1; s >= 0; s--) {
        const own = spans.request[s];
        if (own < 0) continue;
        this.nextSpan[s] = this.firstSpan[own];
        this.firstSpan[own] = s;
      }
    }
    for (let s = this.firstSpan[request]; s >= 0; s = this.nextSpan[s]) found.push(s);
    return found;
  }

  /** The longest spans in view, and how many are in view. */
  spansInView() {
    const { trace, diagram } = this.page;
    const { spans } = trace;
    const longer = (a, b) => spans.end[b] - spans.start[b] - (spans.end[a] - spans.start[a]);
    const shown = trace.processes.map((_, p) => diagram.laneOf[p] >= 0);
    const unwanted = this.page.quiet ? (this.heartbeat ??= trace.strings.indexOf("heartbeat")) : -1;
    let found = [];
    let total = 0;
    let least = -Infinity; // shorter spans are not among the longest
    for (let s = 0; s < spans.size; s++) {
      if (spans.start[s] > diagram.t1 || spans.end[s] < diagram.t0 || !shown[spans.process[s]]) continue;
      if (spans.name[s] === unwanted) continue;
      total++;
      if (spans.end[s] - spans.start[s] <= least) continue;
      found.push(s);
      if (found.length < 8 * SPANS_MAX) continue;
      found = found.sort(longer).slice(0, SPANS_MAX);
      least = spans.end[found.at(-1)] - spans.start[found.at(-1)];
    }
    return { found: found.sort(longer).slice(0, SPANS_MAX), total };
  }

  showSpans() {
    const { trace, diagram } = this.page;
    const { spans } = trace;
    if (!spans.size) return;
    const request = this.currentRequest();
    const ofRequest = request >= 0;
    const what = ofRequest ? `of ${request}` : `${diagram.t0} ${diagram.t1} ${diagram.lanes.length} ${this.page.quiet}`;
    if (what === this.spansShown) return;
    this.spansShown = what;
    const all = this.spansOf(request);
    const { found, total } = ofRequest ? { found: all, total: all.length } : this.spansInView();
    let [from, to] = [diagram.t0, diagram.t1];
    if (ofRequest) {
      from = found.reduce((t, s) => Math.min(t, spans.start[s]), Infinity);
      to = found.reduce((t, s) => Math.max(t, spans.end[s]), -Infinity);
      found.length = Math.min(found.length, SPANS_MAX);
    }
    found.sort((a, b) => spans.start[a] - spans.start[b] || spans.end[b] - spans.end[a]);
    const some = ofRequest ? `the first ${SPANS_MAX} of` : `the longest ${SPANS_MAX} of`;
    const many = total > SPANS_MAX ? `${some} ${number.format(total)}` : "";
    const head = ofRequest ? make("h3", {}, "Request ", make("small", {}, `${trace.strings[request]} ${many}`)) : make("h3", {}, "Spans in view ", make("small", {}, many || total || ""));
    const parts = [head];
    if (!total) parts.push(make("p", { class: "note" }, ofRequest ? "This request has no spans." : "None."));
    else {
      parts.push(make("div", { class: "scale" }, make("span", {}, ofRequest ? "0" : ""), make("span", {}, duration(to - from))));
      parts.push(make("ul", { class: "gantt", id: "gantt", "data-total": total }, ...found.map((s) => this.spanRow(s, from, to))));
    }
    $("spans").replaceChildren(...parts);
  }

  spanRow(s, from, to) {
    const { trace, diagram } = this.page;
    const { spans } = trace;
    const [start, end, process] = [spans.start[s], spans.end[s], trace.processes[spans.process[s]]];
    const part = (t) => Math.max(0, Math.min(1, (t - from) / (to - from || 1)));
    const [a, b] = [part(start), part(end)];
    const length = duration(end - start);
    const late = b > 0.72 && (a > 0.6 || b - a < 0.3);
    const place = b < 0.72 ? `left:${b * 100}%` : late ? `right:${(1 - a) * 100}%` : `right:${(1 - b) * 100}%;color:var(--canvas)`;
    const bar = make("i", { style: `left:${a * 100}%;width:${(b - a) * 100}%` });
    const name = trace.strings[spans.name[s]];
    const highlight = (on) => () => {
      diagram.span = on ? s : -1;
      this.page.changed();
    };
    const margin = Math.max(100, (end - start) * 0.3);
    return make(
      "li",
      {},
      make(
        "button",
        {
          type: "button",
          title: `${name} · ${process.name} · ${length}\n${trace.string(spans.text[s])}`,
          onmouseenter: highlight(true),
          onmouseleave: highlight(false),
          onfocus: highlight(true),
          onblur: highlight(false),
          onclick: () => this.page.glide(start - margin, end + margin),
        },
        make("span", { class: "name" }, name, make("small", {}, process.name)),
        make("span", { class: "track" }, bar, make("em", { style: place }, length)),
      ),
    );
  }

  showFindings() {
    const { findings } = this.page.trace;
    if (this.findingsShown || !findings.length) return;
    this.findingsShown = true;
    const list = make("ul", {}, ...findings.map((text) => make("li", {}, text)));
    const few = findings.length <= 3;
    $("findings").replaceChildren(make("details", { open: few }, make("summary", {}, count(findings.length, "warning")), list));
  }
}
