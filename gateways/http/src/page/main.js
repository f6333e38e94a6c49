// The frame of the dashboard: navigation, the state of the cluster, and one poll for all sections.
//
// A section exports `{ id, title, open }`. `open(root, parameters)` fills `root`, and returns `update(cluster)`. That is
// called after each poll with the answer of /api/cluster, and never twice at once. If it throws, the page shows why.

import { ask, h, sentence } from './ui.js'
import cluster from './sections/cluster.js'
import keys from './sections/keys.js'
import leases from './sections/leases.js'
import layers from './layers.js'
import users from './sections/users.js'
import settings from './sections/settings.js'

const SECTIONS = [cluster, keys, leases, ...layers, users, settings]
const POLL_MS = 700
const $ = id => document.getElementById(id)

let latest = null
let refresh = () => {}

function navigate() {
  const [id, query] = location.hash.slice(1).split('?')
  const section = SECTIONS.find(it => it.id === id) ?? SECTIONS[0]
  $('sections').replaceChildren(...SECTIONS.map(it =>
    h('a', { href: '#' + it.id, 'aria-current': it === section && 'page' }, it.title)))
  const problem = h('p.problem', { hidden: true }), root = h('div.section.' + section.id)
  $('main').replaceChildren(problem, root)
  const update = section.open(root, new URLSearchParams(query))
  let busy = false
  refresh = async () => {
    if (busy || !latest) return
    busy = true
    try {
      await update(latest)
      problem.hidden = true
    } catch (error) {
      problem.textContent = sentence(error.message)
      problem.hidden = false
    }
    busy = false
  }
  refresh()
}

function showState(tone, label, alarm) {
  $('state').className = 'pill ' + tone
  $('state').textContent = label
  document.title = tone === 'good' ? 'Quorate' : `${label} · Quorate`
  $('alarm').hidden = !alarm
  $('alarm').className = tone
  // A screen reader announces each change, so leave the same text alone.
  if (alarm && $('alarm').textContent !== alarm.join('')) {
    $('alarm').replaceChildren(h('strong', alarm[0]), h('span', alarm[1]))
  }
}

async function poll() {
  try {
    latest = await ask('cluster')
    document.body.classList.remove('stale')
    const [warning] = latest.warnings
    if (!latest.serves && latest.only_observers) showState('bad', 'Behind', ['This observer does not follow the cluster', sentence(latest.outage)])
    else if (!latest.serves) showState('bad', 'Outage', ['The cluster does not serve', sentence(latest.outage)])
    else if (warning) showState('warn', 'Needs attention', ['The cluster serves, but needs attention', sentence(warning)])
    else showState('good', latest.only_observers ? 'Following' : 'Serving')
    refresh()
  } catch (error) {
    document.body.classList.add('stale')
    if (error.status === 401) {
      // Asking again would open the browser's login dialog again and again.
      return showState('warn', 'Not logged in', ['Reload the page to log in', sentence(error.message)])
    }
    const why = error.status ? sentence(error.message) : 'The cluster may still serve: try the dashboard of another machine.'
    showState('bad', 'No connection', ['This machine does not answer, so the page is out of date', why])
  }
  setTimeout(poll, POLL_MS)
}

addEventListener('hashchange', navigate)
navigate()
poll()
