const $ = id => document.getElementById(id)
const SECONDS = 120, points = []
let last = null

function element(tag, text, kind) {
  const it = document.createElement(tag)
  if (text !== undefined) it.textContent = text
  if (kind) it.className = kind
  return it
}
function time(ms) {
  const it = element('time', new Date(ms).toLocaleTimeString())
  it.dateTime = new Date(ms).toISOString()
  return it
}
const bytes = n => n == null ? '–' : n > 1 << 30 ? (n / (1 << 30)).toFixed(1) + ' GiB' : (n / (1 << 20)).toFixed(1) + ' MiB'
const number = n => n == null ? '–' : n.toLocaleString()
const ms = us => us >= 1e6 ? (us / 1e6).toFixed(1) + ' s' : (us / 1e3).toFixed(us < 1e4 ? 1 : 0) + ' ms'

function showNodes(all) {
  $('nodes').replaceChildren(...all.nodes.map(node => {
    const leads = node.reachable && node.role === 'coordinator'
    const card = element('div', undefined, 'node' + (leads ? ' leads' : '') + (node.reachable ? '' : ' away'))
    card.append(element('b', node.id ? 'n' + node.id : 'new'), ' ',
      element('span', node.reachable ? node.role : 'does not answer', node.reachable ? (leads ? 'good' : 'dim') : 'bad'))
    const list = element('dl')
    const rows = [['address', node.address], ['position', node.position], ['behind by', number(node.lag)],
      ['keys', number(node.keys)], ['memory', bytes(node.state_bytes)], ['log', bytes(node.log_bytes)]]
    if (node.certificate_days != null) rows.push(['certificate', node.certificate_days + ' days'])
    for (const [name, value] of rows) list.append(element('dt', name), element('dd', value ?? '–'))
    card.append(list)
    return card
  }))
}

function showServers({ server }) {
  const describe = ({ address, heard }) =>
    address + (address === server.address ? (server.leads ? ' (leads)' : '') : heard ? '' : ' (does not answer)')
  $('servers').textContent = 'Registry: ' + (server.reachable ? server.all.map(describe).join(', ') : server.why)
}

// Computes rates and latencies since the last poll. Each machine counts what it answered itself: add them up.
function measure(all) {
  const now = performance.now(), sum = { reads: 0, changes: 0, buckets: [] }
  let ends = []
  const metrics = Object.fromEntries(all.nodes.map((node, at) => [node.address, all.metrics[at]]))
  for (const [address, meter] of Object.entries(metrics)) {
    const before = last?.metrics[address]
    if (!meter || !before) continue
    ends = meter.ends_us
    const more = kind => meter[kind].map((n, at) => Math.max(0, n - before[kind][at]))
    sum.reads += more('reads').reduce((a, b) => a + b, 0)
    more('changes').forEach((n, at) => { sum.changes += n; sum.buckets[at] = (sum.buckets[at] ?? 0) + n })
  }
  if (last) {
    const seconds = (now - last.now) / 1000
    const quantile = part => {
      let left = sum.changes * part
      const at = sum.buckets.findIndex(n => (left -= n) <= 0)
      return sum.changes ? ends[Math.min(at, ends.length - 1)] / 1000 : null
    }
    points.push({ now, reads: sum.reads / seconds, changes: sum.changes / seconds, p50: quantile(.5), p99: quantile(.99) })
    while (points[0].now < now - SECONDS * 1000) points.shift()
  }
  last = { now, metrics }
}

function draw(id, kinds, unit) {
  const svg = $(id), width = svg.clientWidth || 500, height = 130, now = performance.now()
  const top = Math.max(1, ...points.flatMap(point => kinds.map(([kind]) => point[kind] ?? 0))) * 1.1
  svg.setAttribute('viewBox', `0 0 ${width} ${height}`)
  const x = point => width - (now - point.now) / (SECONDS * 1000) * width
  const y = value => height - 16 - value / top * (height - 26)
  let parts = `<line class="axis" x1="0" x2="${width}" y1="${height - 16}" y2="${height - 16}"/>`
  parts += `<text x="2" y="10">${Math.round(top).toLocaleString()}${unit}</text><text x="2" y="${height - 3}">2 minutes ago</text><text x="${width - 24}" y="${height - 3}">now</text>`
  for (const [kind, colour] of kinds) {
    const line = points.filter(point => point[kind] != null).map(point => `${x(point).toFixed(1)},${y(point[kind]).toFixed(1)}`)
    parts += `<polyline fill="none" stroke="var(${colour})" stroke-width="2" stroke-linejoin="round" points="${line.join(' ')}"/>`
  }
  svg.innerHTML = parts
}

// Names the two lines of a chart, in their colours.
function legend(id, first, second) {
  $(id).replaceChildren(element('span', first, 'first'), ', ', element('span', second, 'second'))
}

function showLists(all) {
  const events = all.events.map(event => {
    const item = element('li')
    item.append(time(event.at_ms), event.what)
    return item
  })
  $('events').replaceChildren(...(events.length ? events : [element('li', 'No changes since this machine was started.', 'dim')]))
  const slow = all.metrics.flatMap(meter => meter?.slow ?? []).sort((a, b) => b.total_us - a.total_us).slice(0, 12)
  $('slow').replaceChildren(...slow.map(it => {
    const item = element('li'), bar = element('div', undefined, 'bar')
    item.append(time(it.at_ms), element('b', ms(it.total_us)), ' ' + it.what)
    // A read has no such phases.
    const phases = it.commit_us ? [['q', it.queue_us], ['m', it.commit_us], ['p', it.apply_us]] : []
    for (const [kind, us] of phases) {
      const part = element('span', undefined, kind)
      part.style.width = us / it.total_us * 100 + '%'
      bar.append(part)
    }
    item.append(bar)
    return item
  }))
}

async function ask(path) {
  const answer = await fetch(path)
  if (!answer.ok) throw new Error((await answer.text()).trim())
  return answer.json()
}

async function look() {
  try {
    const all = await ask('/api/cluster')
    const state = $('state')
    state.className = !all.serves ? 'bad' : all.warnings.length ? 'warn' : 'good'
    state.textContent = !all.serves ? 'does not serve' : all.warnings[0] ?? `serves, may lose ${all.may_lose}`
    $('id').textContent = `cluster ${all.cluster?.slice(0, 8) ?? '?'} · epoch ${all.epoch ?? '–'}`
    showNodes(all); showServers(all); measure(all); showLists(all)
    const now = points.at(-1)
    if (now) {
      legend('rates', `${number(Math.round(now.reads))} reads`, `${number(Math.round(now.changes))} changes`)
      if (now.p50 == null) $('times').replaceChildren()
      else legend('times', `half within ${now.p50} ms`, `99% within ${now.p99} ms`)
    }
    draw('rate', [['reads', '--a'], ['changes', '--b']], '/s')
    draw('latency', [['p50', '--a'], ['p99', '--b']], ' ms')
  } catch (error) {
    $('state').className = 'bad'
    $('state').textContent = 'this machine does not answer: ' + error.message
  }
  setTimeout(look, 700)
}

async function showKeys() {
  try {
    const items = await ask('/api/keys?prefix=' + encodeURIComponent($('prefix').value))
    $('keys').replaceChildren(...items.map(item => {
      const row = element('tr'), name = element('td'), key = element('button', item.key)
      key.onclick = () => showHistory(item.key, row)
      name.append(key)
      row.append(name, element('td', item.value), element('td', `revision ${item.revision}${item.expires ? ', expires' : ''}`, 'dim'))
      return row
    }))
  } catch (error) {
    const row = element('tr')
    row.append(element('td', error.message, 'bad'))
    $('keys').replaceChildren(row)
  }
}

async function showHistory(key, row) {
  if (row.nextSibling?.dataset?.history) return row.nextSibling.remove()
  const more = element('tr'), cell = element('td'), list = element('ul')
  more.dataset.history = 1
  cell.colSpan = 3
  try {
    for (const change of await ask('/api/history?key=' + encodeURIComponent(key))) {
      const item = element('li')
      item.append(element('span', `revision ${change.revision} `, 'dim'), change.value ?? element('i', 'deleted'))
      list.append(item)
    }
  } catch (error) {
    list.append(element('li', error.message, 'bad'))
  }
  cell.append(list); more.append(cell); row.after(more)
}

let typing
$('prefix').oninput = () => { clearTimeout(typing); typing = setTimeout(showKeys, 200) }
look(); showKeys()
