// Chapters: one sequence diagram for each incident or slow request, or for each step of a tour. The rows of a diagram are evenly spaced, so steps that take
// microseconds are as readable as those that take seconds. A message is drawn in the row of its arrival.

class Chapters {
  constructor(page) {
    this.page = page;
    this.all = page.trace.chapters;
    this.current = -1; // the open chapter, or -1 while the page shows the whole run
    this.last = 0;
    $("to-chapters").hidden = !this.all.length;
    $("to-chapters").addEventListener("click", () => this.open(this.last));
    $("to-whole").addEventListener("click", () => {
      this.close();
      page.select(-1);
      page.fit(false);
    });
    const link = ({ title }, n) => make("li", {}, make("button", { type: "button", onclick: () => this.open(n) }, title));
    // If there is a tour, the other chapters open only from the summary.
    const tour = this.all.filter(({ entry }) => entry === undefined);
    this.listed = tour.length ? tour : this.all;
    $("contents").replaceChildren(...this.listed.map(link));
    // All diagrams have the same columns, so a node stays in its place from chapter to chapter.
    const ends = this.all.flatMap(({ rows }) => rows.flatMap(([event]) => this.ends(event)));
    const rank = (name) => (name === "registry" ? 2 : name.startsWith("client") ? 0 : 1);
    this.columns = [...new Set(ends)].sort((a, b) => rank(a) - rank(b) || a.localeCompare(b, "en", { numeric: true }));
  }

  /** Returns the column of an event, preceded by the column of its sender if it has one. All servers share one column. */
  ends(event) {
    const { trace } = this.page;
    return [trace.from[event], event].filter((i) => i >= 0).map((i) => {
      const { role, host } = trace.processes[trace.process[i]];
      return role === "server" ? "registry" : host;
    });
  }

  open(n) {
    if (!this.all[n]) return;
    this.current = this.last = n;
    const { title, introduction, lines, rows } = this.all[n];
    [...$("contents").children].forEach((item, k) => item.firstChild.setAttribute("aria-current", String(k === n)));
    const line = (text) => (text.startsWith("> ") ? make("li", { class: "action" }, make("code", {}, text)) : make("li", {}, text));
    const next = this.listed[n + 1] && make("button", { type: "button", class: "link next", onclick: () => this.open(n + 1) }, "Next ›");
    $("chapter").replaceChildren(
      make("h2", {}, title),
      make("div", { class: "story" }, make("p", {}, introduction), make("ul", {}, ...lines.map(line))),
      this.diagram(rows),
      make("footer", {}, make("span", { class: "note" }, "Time runs downwards, not to scale. Click a row to find it in the whole run."), next),
    );
    this.show(true);
    $("chapter").scrollTop = 0;
  }

  close() {
    this.current = -1;
    this.show(false);
  }

  show(isOpen) {
    $("chapters").hidden = !isOpen;
    document.body.classList.toggle("guided", isOpen);
    this.page.saveAddress();
  }

  diagram(rows) {
    const { trace } = this.page;
    const [first] = rows[0] || [0];
    // A process is down if its last run was killed before the chapter started.
    const isDown = (name) => {
      const runs = trace.processes.filter(({ host, begin }) => host === name && begin <= trace.at[rows.at(-1)?.[0]]);
      return runs.length > 0 && runs.at(-1).killed && runs.at(-1).end < trace.at[first];
    };
    const down = new Set(this.columns.filter(isDown));
    const head = this.columns.map((name) => make("b", { class: down.has(name) && "down" }, name));
    const body = rows.map(([event, text, tone]) => {
      const ends = this.ends(event).map((name) => this.columns.indexOf(name));
      const lifelines = this.columns.map((name) => make("i", { class: down.has(name) && "down" }));
      if (tone === "killed") down.add(this.columns[ends.at(-1)]);
      const [left, right] = [Math.min(...ends), Math.max(...ends)];
      const shape = left === right ? "remark" : ends[0] === left ? "arrow rightwards" : "arrow leftwards";
      const mark = make("span", { class: `${shape} ${tone}`, style: `--left: ${left}; --right: ${right}` }, make("span", {}, text));
      const who = this.ends(event).join(" to ");
      return make(
        "button",
        { type: "button", "data-who": who, "aria-label": `${who}: ${text}`, onclick: () => this.locate(event, rows) },
        make("small", {}, event === first ? "0" : `+${duration(trace.at[event] - trace.at[first])}`),
        make("span", { class: "columns" }, ...lifelines, mark),
      );
    });
    const header = make("div", {}, make("small"), make("span", { class: "columns" }, ...head));
    return make("div", { class: "sequence", style: `--columns: ${this.columns.length}` }, header, ...body);
  }

  /** Switches to the whole run, zooms to the chapter, and selects the event. */
  locate(event, rows) {
    const { page } = this;
    const times = rows.flatMap(([i]) => [page.trace.from[i], i]).filter((i) => i >= 0).map((i) => page.trace.at[i]);
    const [from, to] = [Math.min(...times), Math.max(...times)];
    this.close();
    page.window(from - (to - from) * 0.08, to + (to - from) * 0.08);
    page.select(event, { reveal: false });
  }

  /** Handles a key while a chapter is open. */
  key(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (step) this.open(this.current + step);
    else if (event.key === "t") this.page.theme();
  }
}
