// The Devices page. Administrators see the MQTT sessions. Every user sees the live messages that they have permission to read.

import { ask, bytes, card, count, empty, fill, h, number, pill, table, time } from '../ui.js'

// Listing the sessions reads the whole message log. The page therefore waits at least this long between listings, and at
// least ten times as long as the last listing took.
const PAUSE_MS = 2000
const MESSAGES_MAX = 200

function open(root, parameters) {
  const sessions = h('div', { id: 'sessions' }), live = liveMessages(parameters.get('filter') ?? '#')
  let dueAt = 0
  root.classList.add('wide-tables')
  root.append(card('Devices', sessions), live.element)
  async function showSessions(cluster) {
    const begun = performance.now()
    if (begun < dueAt) return
    try {
      fill(sessions, listSessions(await ask('devices'), cluster))
    } catch (error) {
      if (error.status !== 403) throw error
      fill(sessions, empty('Only administrators can see the devices.'))
      dueAt = Infinity
    } finally {
      dueAt = Math.max(dueAt, performance.now() + Math.max(PAUSE_MS, 10 * (performance.now() - begun)))
    }
  }
  return cluster => Promise.all([showSessions(cluster), live.update()])
}

function listSessions(found, cluster) {
  const { sessions, log } = found
  if (!found.count) {
    return cluster.mqtt
      ? empty('No device is online or has a session. Devices connect to ', h('code', cluster.mqtt.addresses.join(', ')), '.')
      : empty('No device has a session. To accept MQTT clients, start the machines with ', h('code', 'quorate serve --mqtt ADDR'), '.')
  }
  const facts = [['Online', number(found.online)], ['Offline', number(found.count - found.online)],
    ['Messages queued', number(log.messages)], ['Messages lost', number(log.cut)]]
  const subscriptions = it => it.subscription_count
    ? [it.subscriptions.map(({ filter }) => h('div', h('code', filter))),
      it.subscription_count > it.subscriptions.length && h('span.dim', `and ${number(it.subscription_count - it.subscriptions.length)} more`)]
    : '–'
  const waiting = it => [h('span', it.waiting_messages ? `${count(it.waiting_messages, 'message')}, ${bytes(it.waiting_bytes)}` : '–'),
    it.may_have_lost && pill('bad', 'may have lost messages')]
  const rows = sessions.map(it => [
    h('b', it.client_id), it.user ?? '–', it.online ? pill('good', 'online') : pill('info', 'offline'), it.node ?? '–',
    it.since_ms ? time(it.since_ms) : '–', subscriptions(it), waiting(it)])
  return [
    h('dl', facts.map(([name, value]) => h('div', h('dt', name), h('dd', value)))),
    table(['Client', 'User', 'State', 'Machine', 'Since', 'Subscriptions', 'Queued'], rows),
    found.count > sessions.length &&
      h('p.note', `Showing ${sessions.length} of ${number(found.count)} sessions. `, h('code', 'quorate device list'), ' lists all of them.'),
  ]
}

function liveMessages(filter) {
  const list = h('ul.list', { id: 'messages' }), quiet = empty('Messages appear here as they are published.')
  const problem = h('p.problem', { hidden: true }), input = h('input.mono', { value: filter, 'aria-label': 'Topic filter' })
  let after = null, isPaused = false
  const pause = h('button', { type: 'button', onclick() {
    isPaused = !isPaused
    pause.textContent = isPaused ? 'Resume' : 'Pause'
  } }, 'Pause')
  const onsubmit = event => {
    event.preventDefault()
    location.hash = 'devices?' + new URLSearchParams({ filter: input.value || '#' })
  }
  const form = h('form.tools', { onsubmit }, input, h('button', 'Filter'), pause)
  async function update() {
    // Do not retry a rejected filter. Entering another filter reopens the section.
    if (isPaused || !problem.hidden) return
    try {
      const found = await ask('messages', after == null ? { filter } : { filter, after })
      after = found.revision
      list.dataset.after = after
      list.prepend(...found.messages.map(row), ...found.skipped ? [h('li.message.dim', 'Some messages were skipped because too many arrived at once.')] : [])
      while (list.children.length > MESSAGES_MAX) list.lastChild.remove()
      quiet.hidden = list.children.length > 0
    } catch (error) {
      if (error.status !== 400 && error.status !== 403) throw error
      problem.textContent = error.status === 403 ? `Choose a filter for topics that you have permission to read: ${error.message}.` : `Invalid topic filter. Try home/+/state or home/#.`
      problem.hidden = false
      quiet.hidden = true
    }
  }
  return { element: h('section.card', h('div.head', h('h2', 'Live messages'), form), problem, quiet, list), update }
}

function row(it) {
  const payload = it.bytes == null ? h('span.dim', 'the retained message was deleted')
    : it.text ? h('span.mono', it.text) : h('span.dim', it.bytes ? `${bytes(it.bytes)}, not text` : 'empty')
  const facts = it.bytes == null ? [it.user] : [it.user, 'QoS ' + it.qos, it.retained && 'retained']
  return h('li.message', time(it.at_ms), h('b.mono', it.topic), payload, h('small.dim', facts.filter(Boolean).join(' · ')))
}

// An open port is not enough, because `quorate up` always opens one.
const isUsed = ({ mqtt }) => mqtt?.online > 0 || mqtt?.sessions > 0

export default { id: 'devices', title: 'Devices', open, isUsed }
