// Helpers for all sections: building elements, formatting and HTTP requests. Data always becomes text nodes, never markup.

// The interval at which a machine is checked while a request waits, and the timeout of that check.
const CHECK_MS = 4000

function build(create, selector, parts) {
  const [tag, ...classes] = selector.split('.'), element = create(tag)
  element.classList.add(...classes)
  for (const part of parts.flat(2)) {
    if (part == null || part === false) continue
    if (part.constructor !== Object) {
      element.append(part)
      continue
    }
    for (const [name, value] of Object.entries(part)) {
      if (name.startsWith('on')) element[name] = value
      // The content security policy forbids the `style` attribute, but allows the `style` object.
      else if (name === 'style') Object.assign(element.style, value)
      else if (value !== false) element.setAttribute(name, value)
    }
  }
  return element
}

// Builds an element from a tag with classes, attributes and children: `h('a.big', { href }, 'text')`. Skips `null` and `false`.
export const h = (selector, ...parts) => build(tag => document.createElement(tag), selector, parts)
export const svg = (selector, ...parts) =>
  build(tag => document.createElementNS('http://www.w3.org/2000/svg', tag), selector, parts)

// Replaces the children only if they differ, so that selections and animations survive a poll. Do not use it for elements
// whose event handlers change while their markup stays the same.
export function fill(element, ...children) {
  const fresh = h('div', ...children)
  if (fresh.innerHTML !== element.innerHTML) element.replaceChildren(...fresh.childNodes)
}

export const card = (title, ...parts) => h('section.card', h('h2', title), ...parts)
export const empty = (...parts) => h('p.empty', ...parts)
export const pill = (tone, text) => h('span.pill.' + tone, text)

export const table = (heads, rows) => h('div.scroll', h('table',
  h('thead', h('tr', heads.map(head => h('th', head)))),
  h('tbody', rows.map(cells => h('tr', cells.map((cell, at) => h('td', { 'data-label': heads[at] }, h('div', cell))))))))

export function time(ms) {
  const date = new Date(ms), isToday = date.toDateString() === new Date().toDateString()
  return h('time', { datetime: date.toISOString() }, isToday ? date.toLocaleTimeString() : date.toLocaleString())
}

export const number = n => n == null ? '–' : n.toLocaleString()
export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? '' : 's'}`
export const sentence = text => text.replace(/^[a-z](?!\d)/, it => it.toUpperCase()).replace(/\.?$/, '.')

function scaled(value, units) {
  if (value == null) return '–'
  const [size, unit] = units.findLast(([size]) => value >= size) ?? units[0]
  return `${+(value / size).toFixed(value < size ? 2 : 1)} ${unit}`
}
export const bytes = n => scaled(n, [[1, 'B'], [2 ** 10, 'KiB'], [2 ** 20, 'MiB'], [2 ** 30, 'GiB']])
export const duration = us => scaled(us, [[1e3, 'ms'], [1e6, 's'], [6e7, 'min'], [36e8, 'h']])

// The newest revision that any node has applied.
export const revisionOf = cluster => Math.max(0, ...cluster.nodes.map(node => node.revision ?? 0))

// Returns a string that changes whenever a key changes in any shard.
export const revisionsOf = cluster => [revisionOf(cluster), ...(cluster.shards ?? []).map(it => it.revision)].join()

// The parameters in the page's URL, such as `range` in `#cluster?range=1h`.
export const urlParameters = () => new URLSearchParams(location.hash.split('?')[1])

// Fetches without a timeout, because the request also waits while the user types a password into the browser's dialog.
// Gives up only if the machine stops answering a path that needs no login.
async function fetchWhileAlive(path, options) {
  const request = new AbortController()
  const check = () => fetch('healthz', { signal: AbortSignal.timeout(CHECK_MS) }).catch(error => request.abort(error))
  const checks = setInterval(check, CHECK_MS)
  try {
    return await fetch(path, { signal: request.signal, ...options })
  } finally {
    clearInterval(checks)
  }
}

// Sends an HTTP request. On failure, throws an error with the HTTP `status`, which is missing if there was no response.
export async function call(path, options) {
  const answer = await fetchWhileAlive(path, options)
  if (answer.ok) return answer
  // An error response from a proxy may not be JSON.
  const problem = await answer.json().catch(() => ({ detail: answer.statusText }))
  throw Object.assign(new Error(problem.detail), { status: answer.status })
}

// Fetches JSON from one of the dashboard's private paths below /api.
export const ask = async (path, parameters = {}) => (await call(`api/${path}?${new URLSearchParams(parameters)}`)).json()
