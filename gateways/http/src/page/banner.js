// The state of the cluster in the page header, and the banner that reports a problem.
//
// The banner shows one cause and one next step, as `quorate status` does. All other findings are folded.

import { count, fill, h, sentence } from './ui.js'

const $ = id => document.getElementById(id)

// Turns the text of a finding, which is written for a terminal, into a sentence for the page.
function prose(text) {
  const titled = text.replace(/docs\/(runbook|guide)s\/([\w-]+)\.md/g, (_, kind, name) => `the ${kind} “${name.replaceAll('-', ' ')}”`)
  return sentence(titled).split('`').map((part, at) => at % 2 ? h('code', part) : part)
}

// The cluster name from `--cluster-name`, or else the start of the cluster id.
let name = ''

// `cluster` is the response of /api/cluster.
export function showCluster(cluster) {
  name = cluster.name || (cluster.cluster ? `cluster ${cluster.cluster.slice(0, 8)}` : name)
  $('name').textContent = name
  $('name').title = cluster.cluster ? `Cluster id ${cluster.cluster}` : name
  $('name').hidden = !name
  $('user').textContent = cluster.user ?? ''
  $('user').hidden = !cluster.user
  const [worst, ...others] = cluster.problems
  if (!worst) return show('good', cluster.only_observers ? 'Following' : 'Available')
  const { what, remedy } = worst.cause
  const related = worst.effects.map(it => prose(it.what))
  const unrelated = others.map(({ cause }) => [...prose(cause.what), ' ', ...prose(cause.remedy)])
  const labels = [related.length && count(related.length, 'related finding'), unrelated.length && count(unrelated.length, 'other problem')]
  const folded = { label: labels.filter(Boolean).join(' and '), items: [...unrelated, ...related] }
  const alarm = (tone, label, headline, cause) => show(tone, label, headline, prose(cause), prose(remedy), folded)
  if (cluster.serves) {
    alarm('warn', 'Needs attention', 'The cluster is available, but needs attention', what)
  } else if (cluster.only_observers) {
    alarm('bad', 'Behind', 'This observer is not following the cluster', cluster.outage)
  } else if (cluster.serves_is_unknown) {
    alarm('bad', 'Unknown', 'This machine cannot tell whether the cluster is available', cluster.outage)
  } else if (!cluster.cluster) {
    alarm('bad', 'No cluster', 'This machine belongs to no cluster', cluster.outage)
  } else {
    // This machine may be the one that is cut off.
    alarm('bad', 'Unavailable', 'The cluster is unavailable from this machine', cluster.outage)
  }
}

// Reports that the request for /api/cluster failed.
export function showError(error) {
  if (error.status === 401) return show('warn', 'Not logged in', 'Reload the page to log in', sentence(error.message))
  const reason = error.status ? sentence(error.message) : 'The cluster may still be available. Open the dashboard of another machine.'
  show('bad', 'No connection', 'This machine is not responding, so the page is out of date', reason)
}

function show(tone, label, headline, cause, step, folded) {
  $('state').className = 'pill ' + tone
  $('state').textContent = label
  document.title = [tone !== 'good' && label, name, 'Quorate'].filter(Boolean).join(' · ')
  $('alarm').hidden = !headline
  $('alarm').className = tone
  // `fill` leaves unchanged text alone, so a screen reader does not announce the banner again after each poll.
  fill($('cause'), h('strong', headline), h('span', cause), step && h('span', h('b', 'Next step: '), step))
  $('folded').hidden = !folded?.items.length
  fill($('folded').firstChild, folded?.label)
  fill($('folded').lastChild, folded?.items.map(item => h('li', item)))
}
