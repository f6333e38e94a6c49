// The Locks page: the holders of locks, the leaders of elections, cursors and leases.

import { ask, bytes, card, duration, empty, fill, h, number, pill, revisionOf, table, time } from '../ui.js'

// A lease without keys does not change the revision, so the page also refreshes at this interval.
const REFRESH_MS = 5000
// The minimum time between refreshes. Reading each lease takes one call, which is too costly for every poll.
const PAUSE_MS = 2000

const keyLink = key => h('a.mono', { href: '#keys?' + new URLSearchParams({ key }) }, key)

function open(root) {
  const locks = h('div'), leases = h('div'), cursors = h('div', { id: 'cursors' })
  const cursorsCard = h('section.card', { hidden: true }, h('h2', 'Cursors'), cursors)
  let shownRevision = null, shownAt = -Infinity
  root.append(card('Locks and leaders', locks), cursorsCard, card('Leases', leases))
  return async cluster => {
    if (performance.now() - shownAt < (shownRevision === revisionOf(cluster) ? REFRESH_MS : PAUSE_MS)) return
    const found = await ask('leases')
    if (cluster.cursors) fill(cursors, listCursors(await ask('cursors'), cluster.cursors.history_bytes_max))
    cursorsCard.hidden = !cluster.cursors
    shownRevision = revisionOf(cluster)
    shownAt = performance.now()
    fill(locks, found.locks.length
      ? table(['Name', 'Holder or leader', 'Fencing token', 'Waiting'],
        found.locks.map(it => [h('b', it.name), h('code', it.holder || '–'), String(it.token), number(it.waiting)]))
      : empty('No lock is held, and no election has a leader. See ', h('code', 'quorate lock'), ' and ', h('code', 'quorate elect'), '.'))
    const keys = it => [it.keys.map(key => h('div', keyLink(key))),
      it.key_count > it.keys.length && h('span.dim', `and ${number(it.key_count - it.keys.length)} more`)]
    fill(leases, found.leases.length
      ? table(['Lease', 'Owner', 'Time to live', 'Keys'], found.leases.map(it => [h('code', it.id), it.owner ?? '–', duration(it.ttl_ms * 1000), keys(it)]))
      : empty('There are no leases. ', h('code', 'quorate lock'), ' and ', h('code', 'quorate register'), ' create them.'),
    found.count > found.leases.length &&
      h('p.note', `Showing ${found.leases.length} of ${number(found.count)} leases, and only the locks that use these leases.`))
  }
}

function listCursors({ cursors, count }, limit) {
  if (!count) return empty('This user has no cursors.')
  const history = it => [h('span', `${bytes(it.history_bytes)} of ${bytes(limit)}`),
    it.lost ? pill('bad', 'missed changes') : it.history_bytes > limit / 2 && pill('warn', 'far behind')]
  return [
    table(['Name', 'Keys', 'Reader', 'Last updated', 'Revisions behind', 'History retained'], cursors.map(it => [h('b', it.name),
      h('code', it.keys), it.held ? pill('good', 'running') : pill('info', 'not running'), time(it.set_at_ms), number(it.behind), history(it)])),
    count > cursors.length && h('p.note', `Showing the ${cursors.length} of ${number(count)} cursors that are furthest behind.`),
  ]
}

export default { id: 'leases', title: 'Locks', open }
