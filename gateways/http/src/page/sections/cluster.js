// The cluster at a glance: its picture, its margin, its load, and what happened.

import { chart } from '../chart.js'
import { nameOf, picture, stateOf } from '../picture.js'
import { bytes, card, count, duration, empty, fill, h, number, pill, revisionOf, table, time } from '../ui.js'

const SLOW_MAX = 4
const OBSERVER_TONES = { following: 'good', 'catching up': 'warn', behind: 'warn', silent: 'bad' }
const SHARD_TONES = { serving: 'good', suspended: 'bad', down: 'bad' }
const PHASES = [['queue_us', 'waiting'], ['commit_us', "a majority's disks"], ['apply_us', 'applying']]

function open(root) {
  const drawing = h('div'), summary = h('div.summary'), machines = h('div')
  const events = h('ul.list', { id: 'events' }), slow = h('ul.list')
  const rates = chart('Requests per second', [['reads', 'reads'], ['changes', 'changes']], number, 10)
  const times = chart('Latency of changes', [['p50_us', '50% within'], ['p99_us', '99% within']], duration, 2000)
  const legend = h('div.legend', h('span.heard', h('i'), 'heartbeats arrive'), h('span.unheard', h('i'), 'silent'))
  const phases = h('div.legend', PHASES.map(([, label], at) => h('span.series-' + at, h('i'), label)))
  const observers = h('section.card.wide', { id: 'observers' }), shards = h('section.card.wide', { id: 'shards', hidden: true })
  root.append(
    h('section.card.hero', summary, h('figure', drawing, legend)), card('What happened', events),
    rates.element, times.element, card('Machines', machines),
    h('section.card', h('div.head', h('h2', 'Slowest recent requests'), phases), slow), shards, observers)
  return cluster => {
    fill(drawing, picture(cluster))
    fill(summary, cluster.only_observers ? summarizeObserver(cluster) : summarize(cluster))
    fill(machines, cluster.only_observers ? describeView(cluster) : listMachines(cluster))
    fill(observers, h('h2', 'Observers'), listObservers(cluster))
    observers.hidden = !cluster.observers.length
    if (cluster.shards) fill(shards, h('h2', 'Shards'), listShards(cluster))
    shards.hidden = !cluster.shards
    fill(events, cluster.events.length
      ? cluster.events.map(event => h('li.event.' + event.tone, h('i'), h('span', event.what), time(event.at_ms)))
      : h('li', empty('This machine has seen no outage or failover.')))
    fill(slow, listSlow(cluster))
    rates.show(cluster.points)
    times.show(cluster.points)
  }
}

function summarize(cluster) {
  const { nodes, serves, may_lose } = cluster, answering = nodes.filter(node => node.reachable)
  const newest = answering.find(node => node.revision === revisionOf(cluster))
  const margin = may_lose ? `Any ${count(may_lose, 'machine')} may be lost.` : 'No machine may be lost.'
  const facts = [
    ['Nodes answering', `${answering.length} of ${nodes.length}`],
    ['Coordinator', serves ? 'n' + cluster.coordinator : 'none'],
    ['Keys', number(newest?.keys)], ['Revision', number(newest?.revision)],
  ]
  return [
    h('h1.' + (!serves ? 'bad' : may_lose ? 'good' : 'warn'), serves ? 'Serving' : 'Outage'),
    h('p', serves ? margin : 'Reads and writes fail.'),
    h('dl', facts.map(([name, value]) => h('div', h('dt', name), h('dd', value)))),
  ]
}

const ageOf = observer => observer.age_ms == null ? 'unknown' : duration(observer.age_ms * 1000)
const sourceOf = observer => observer.source ? 'n' + observer.source : '–'

function summarizeObserver({ serves, nodes: [node], observers: [observer] }) {
  const facts = [
    ['Age of its data', ageOf(observer)], ['Source', sourceOf(observer)],
    ['Keys', number(node.keys)], ['Revision', number(node.revision)],
  ]
  return [
    h('h1.' + (serves ? 'good' : 'bad'), serves ? 'Following' : 'Behind'),
    h('p', serves ? 'This is an observer: a copy without a vote.' : 'Weak reads get the data that this observer has.'),
    h('dl', facts.map(([name, value]) => h('div', h('dt', name), h('dd', value)))),
  ]
}

function describeView({ coordinator, members }) {
  const known = coordinator
    ? `When it last heard, n${coordinator} coordinated, and the members were ${members.map(id => 'n' + id).join(', ')}.`
    : 'It has not reached its cluster yet.'
  return empty(`An observer does not see the machines; their own dashboards do. ${known}`)
}

function listObservers(cluster) {
  const rows = cluster.observers.map(it => [
    h('b', it.id), pill(OBSERVER_TONES[it.state], it.state), h('code', it.address), sourceOf(it), number(it.lag), ageOf(it),
    it.state === 'silent' ? `no report for ${duration(it.last_heard_ms * 1000)}` : it.problem ?? '–',
  ])
  return table(['Observer', 'State', 'Address', 'Source', 'Revisions behind', 'Age', 'Problem'], rows)
}

function listShards(cluster) {
  const rows = cluster.shards.map(it => [
    h('b', String(it.id)), pill(SHARD_TONES[it.state], it.state), h('code', it.addresses[0]), h('code', it.ranges),
    number(it.keys), bytes(it.live_bytes), [it.outage, ...it.notes].filter(Boolean).join('; ') || '–',
  ])
  return [
    table(['Shard', 'State', 'Address', 'Ranges', 'Keys', 'Size', 'Notes'], rows),
    h('p.note', `The other cards, and the sections on locks, devices and settings, show shard ${cluster.shard}.`),
  ]
}

function listMachines(cluster) {
  const { server } = cluster
  const rows = cluster.nodes.map((node, at) => {
    const { tone, label } = stateOf(node, cluster)
    return [h('b', nameOf(node)), pill(tone, label), h('code', node.address ?? '–'), number(node.lag),
      bytes(node.state_bytes), bytes(node.log_bytes), cluster.metrics[at]?.version ?? '–']
  })
  const seat = ({ address, heard }) =>
    address + (address === server.address ? (server.leads ? ' (leads)' : '') : heard ? '' : ' (does not answer)')
  const days = cluster.nodes.map(node => node.certificate_days).filter(it => it != null)
  return [
    table(['Node', 'Role', 'Address', 'Behind', 'Memory', 'Log', 'Version'], rows),
    h('p.note', { id: 'servers' }, 'Registry: ', server.reachable ? server.all.map(seat).join(', ') : server.why),
    days.length > 0 && h('p.note', `The first certificate expires in ${count(Math.min(...days), 'day')}.`),
  ]
}

function listSlow(cluster) {
  const slow = cluster.metrics.flatMap(it => it?.slow ?? []).sort((a, b) => b.total_us - a.total_us)
  if (!slow.length) return h('li', empty(cluster.points ? 'None in the last ten minutes.' : 'Only administrators see this.'))
  const share = us => ({ style: { width: us / slow[0].total_us * 100 + '%' } })
  return slow.slice(0, SLOW_MAX).map(it => h('li.slow', h('b', duration(it.total_us)), h('span', it.what), time(it.at_ms),
    // A read has no phases.
    h('div.bar', it.commit_us ? PHASES.map(([field], at) => h('i.series-' + at, share(it[field]))) : h('i', share(it.total_us)))))
}

export default { id: 'cluster', title: 'Cluster', open }
