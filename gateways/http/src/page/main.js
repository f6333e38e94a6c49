// The frame of the dashboard: the navigation, and one poll that all sections share.
//
// A section exports `{ id, title, open }`. `open(root, parameters)` fills `root` and returns `update(cluster)`. The frame
// calls `update` with the response of /api/cluster after each poll, never concurrently. If it throws, the page shows the error.
// A layer's section also exports `isUsed(cluster)`. Its link appears once that holds, or once the section is opened by its URL.

import { showCluster, showError } from './banner.js'
import { ask, h, sentence, urlParameters } from './ui.js'
import cluster from './sections/cluster.js'
import keys from './sections/keys.js'
import leases from './sections/leases.js'
import layers from './layers.js'
import users from './sections/users.js'
import settings from './sections/settings.js'

const SECTIONS = [cluster, keys, leases, ...layers, users, settings]
const POLL_MS = 700
const $ = id => document.getElementById(id)

const links = new Map(SECTIONS.map(it => [it, h('a', { href: '#' + it.id, hidden: layers.includes(it) }, it.title)]))

let latest = null
let refresh = () => {}

function navigate() {
  const [id] = location.hash.slice(1).split('?')
  const section = SECTIONS.find(it => it.id === id) ?? SECTIONS[0]
  for (const [it, link] of links) link.ariaCurrent = it === section ? 'page' : null
  links.get(section).hidden = false
  const problem = h('p.problem', { hidden: true }), root = h('div.section.' + section.id)
  $('main').replaceChildren(problem, root)
  const update = section.open(root, urlParameters())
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

async function poll() {
  try {
    latest = await ask('cluster', { range: urlParameters().get('range') ?? '' })
    document.body.classList.remove('stale')
    showCluster(latest)
    for (const layer of layers.filter(it => it.isUsed(latest))) links.get(layer).hidden = false
    refresh()
  } catch (error) {
    document.body.classList.add('stale')
    showError(error)
    // Each further request would open the browser's login dialog again.
    if (error.status === 401) return
  }
  setTimeout(poll, POLL_MS)
}

$('sections').replaceChildren(...links.values())
addEventListener('hashchange', navigate)
navigate()
poll()
