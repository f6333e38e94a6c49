// The overview of the cluster: its nodes, its fault tolerance, its load and recent events.

import { chart } from '../chart.js'
import { nameOf, picture, stateOf } from '../picture.js'
import { bytes, call, card, count, duration, empty, fill, h, number, pill, revisionOf, table, time } from '../ui.js'

const SLOW_MAX = 3
const OBSERVER_TONES = { following: 'good', 'catching up': 'warn', behind: 'warn', silent: 'bad' }
const EVENT_TONES = { start: 'good', join: 'good', takeover: 'info', leave: 'warn', stall: 'warn' }
const SHARD_TONES = { serving: 'good', suspended: 'bad', down: 'bad' }
const PHASES = [['queue_us', 'queue'], ['commit_us', 'commit'], ['apply_us', 'apply']]
const RANGES = [['5m', '5 minutes'], ['1h', '1 hour'], ['24h', '24 hours']]
// Labels for the states of the JSON status that are not self-explanatory.
const STATE_LABELS = { serving: 'available', silent: 'not responding' }

// The buttons that select the time range of the charts. The next poll reads the range from the URL.
function rangeButtons(initial) {
  const buttons = RANGES.map(([range, label]) => h('button', { value: range, onclick() {
    history.replaceState(null, '', '#cluster?range=' + range)
    mark(range)
  } }, label))
  const mark = range => buttons.forEach(button => button.setAttribute('aria-pressed', button.value === range))
  mark(RANGES.some(([range]) => range === initial) ? initial : RANGES[0][0])
  return h('div.ranges', { role: 'group', 'aria-label': 'Time range' }, buttons)
}

// The button that records a trace of all machines, and saves it.
function recorder() {
  const state = h('span', { role: 'status' })
  const button = h('button', { id: 'record', async onclick() {
    button.disabled = true
    state.textContent = ' Recording for 10 seconds…'
    try {
      const answer = await call('api/trace', { method: 'POST', signal: AbortSignal.timeout(60_000) })
      const href = URL.createObjectURL(await answer.blob())
      h('a', { href, download: 'timeline.html' }).click()
      URL.revokeObjectURL(href)
      state.textContent = ' Open timeline.html from your downloads.'
    } catch (error) {
      state.textContent = ' ' + error.message
    }
    button.disabled = false
  } }, 'Record a timeline')
  return h('p.note', button, state)
}

function open(root, parameters) {
  const drawing = h('div'), summary = h('div.summary'), machines = h('div')
  const events = h('ul.list', { id: 'events' }), slow = h('ul.list')
  const rates = chart('Requests per second', [['reads', 'reads'], ['changes', 'writes']], number, 10)
  const times = chart('Write latency', [['p50_us', 'p50'], ['p99_us', 'p99']], duration, 2000)
  const legend = h('div.legend', h('span.heard', h('i'), 'heartbeats'), h('span.unheard', h('i'), 'no heartbeats'))
  const phases = h('div.legend', PHASES.map(([, label], at) => h('span.series-' + at, h('i'), label)))
  const observers = h('section.card.wide', { id: 'observers', hidden: true }), shards = h('section.card.wide', { id: 'shards', hidden: true })
  root.append(
    h('section.card.hero', summary, h('figure', drawing, legend)), card('Recent events', events),
    h('section.card.wide.load', h('div.head', h('h2', 'Load'), rangeButtons(parameters.get('range'))), rates.element, times.element),
    card('Machines', machines),
    h('section.card', h('div.head', h('h2', 'Slowest recent requests'), phases), slow, recorder()), shards, observers)
  return cluster => {
    fill(drawing, picture(cluster))
    fill(summary, cluster.only_observers ? summarizeObserver(cluster) : summarize(cluster))
    fill(machines, cluster.only_observers ? describeView(cluster) : listMachines(cluster))
    fill(observers, h('h2', 'Observers'), listObservers(cluster))
    observers.hidden = !cluster.observers.length
    if (cluster.shards) fill(shards, h('h2', 'Shards'), listShards(cluster))
    shards.hidden = !cluster.shards
    fill(events, cluster.events.length
      ? cluster.events.toReversed().map(event => h('li.event.' + EVENT_TONES[event.kind], h('i'), h('span', event.text), time(event.at_ms)))
      : h('li', empty(cluster.server.reachable ? 'No cluster has started yet.' : 'The servers of the cluster keep the events, and none answers here.')))
    fill(slow, listSlow(cluster))
    rates.show(cluster)
    times.show(cluster)
  }
}

function summarize(cluster) {
  const { nodes, serves, may_lose } = cluster, answering = nodes.filter(node => node.reachable)
  const newest = answering.find(node => node.revision === revisionOf(cluster))
  const margin = may_lose ? `Tolerates ${count(may_lose, 'failure')}.` : 'Cannot tolerate a failure.'
  const facts = [
    ['Nodes responding', `${answering.length} of ${nodes.length}`],
    ['Coordinator', serves ? 'n' + cluster.coordinator : 'none'],
    ['Keys', number(newest?.keys)], ['Revision', number(newest?.revision)],
  ]
  if (cluster.archive) facts.push(['Archive lag', cluster.archive.lag_ms == null ? 'unknown' : duration(cluster.archive.lag_ms * 1000)])
  return [
    h('h1.' + (!serves ? 'bad' : may_lose ? 'good' : 'warn'), serves ? 'Available' : cluster.serves_is_unknown ? 'Unknown' : 'Unavailable'),
    h('p', serves ? margin : 'Reads and writes fail here.'),
    h('dl', facts.map(([name, value]) => h('div', h('dt', name), h('dd', value)))),
  ]
}

const ageOf = observer => observer.age_ms == null ? 'unknown' : duration(observer.age_ms * 1000)
const sourceOf = observer => observer.source ? 'n' + observer.source : '–'

function summarizeObserver({ serves, nodes: [node], observers: [observer] }) {
  const facts = [
    ['Data age', ageOf(observer)], ['Source', sourceOf(observer)],
    ['Keys', number(node.keys)], ['Revision', number(node.revision)],
  ]
  return [
    h('h1.' + (serves ? 'good' : 'bad'), serves ? 'Following' : 'Behind'),
    h('p', serves ? 'This is an observer, a replica that does not vote.' : 'Stale reads return this observer\'s data, which may lack recent writes.'),
    h('dl', facts.map(([name, value]) => h('div', h('dt', name), h('dd', value)))),
  ]
}

function describeView({ coordinator, members }) {
  const known = coordinator
    ? `At the last contact, the coordinator was n${coordinator} and the members were ${members.map(id => 'n' + id).join(', ')}.`
    : 'This observer has not reached its cluster yet.'
  return empty(`An observer does not monitor the machines. Open the dashboard of a machine to see them. ${known}`)
}

function listObservers(cluster) {
  const rows = cluster.observers.map(it => [
    h('b', it.id), pill(OBSERVER_TONES[it.state], STATE_LABELS[it.state] ?? it.state), h('code', it.address), sourceOf(it), number(it.lag), ageOf(it),
    it.state === 'silent' ? `no report for ${duration(it.last_heard_ms * 1000)}` : it.problem ?? '–',
  ])
  return table(['Observer', 'State', 'Address', 'Source', 'Revisions behind', 'Age', 'Problem'], rows)
}

function listShards(cluster) {
  const rows = cluster.shards.map(it => [
    h('b', String(it.id)), pill(SHARD_TONES[it.state], STATE_LABELS[it.state] ?? it.state), h('code', it.addresses[0]), h('code', it.ranges),
    number(it.keys), bytes(it.live_bytes), [it.outage, ...it.notes].filter(Boolean).join('; ') || '–',
  ])
  return [
    table(['Shard', 'State', 'Address', 'Ranges', 'Keys', 'Size', 'Notes'], rows),
    h('p.note', `The other cards on this page, and the Locks, Devices and Settings pages, show only shard ${cluster.shard}.`),
  ]
}

function listMachines(cluster) {
  const { server } = cluster
  const rows = cluster.nodes.map((node, at) => {
    const { tone, label } = stateOf(node, cluster)
    return [h('b', nameOf(node)), pill(tone, label), h('code', node.machine_address || '–'), number(node.lag),
      bytes(node.state_bytes), bytes(node.log_bytes), cluster.metrics[at]?.version ?? '–']
  })
  const describeMember = ({ address, heard }) =>
    address + (address === server.address ? (server.leads ? ' (leader)' : '') : heard ? '' : ' (not responding)')
  const days = cluster.nodes.map(node => node.certificate_days).filter(it => it != null)
  return [
    table(['Node', 'Role', 'Address', 'Lag', 'Memory', 'Log', 'Version'], rows),
    h('p.note', { id: 'servers' }, 'Registry: ', server.reachable ? server.all.map(describeMember).join(', ') : server.why),
    days.length > 0 && h('p.note', `The next certificate expires in ${count(Math.min(...days), 'day')}.`),
  ]
}

function listSlow(cluster) {
  const slow = cluster.metrics.flatMap(it => it?.slow ?? []).sort((a, b) => b.total_us - a.total_us)
  if (!slow.length) return h('li', empty(cluster.points ? 'No running machine has spent more than 100 ms on a request in the last ten minutes. The events show how long clients waited for a coordinator.' : 'Only administrators can see these requests.'))
  const share = us => ({ style: { width: us / slow[0].total_us * 100 + '%' } })
  return slow.slice(0, SLOW_MAX).map(it => h('li.slow', h('b', duration(it.total_us)), h('span', it.what), time(it.at_ms),
    // Only writes are measured in phases.
    h('div.bar', it.commit_us ? PHASES.map(([field], at) => h('i.series-' + at, share(it[field]))) : h('i', share(it.total_us)))))
}

export default { id: 'cluster', title: 'Cluster', open }
