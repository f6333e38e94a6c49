// The state of the cluster in the page header, and the banner that reports a problem.
//
// The advice in the banner is never destructive. This machine may be the one that is cut off, so a missing response does
// not prove that another machine is lost. `quorate doctor` checks the cluster's own evidence before it suggests a removal.

import { nameOf } from './picture.js'
import { fill, h, sentence } from './ui.js'

const $ = id => document.getElementById(id)
const doctor = () => ['Run ', h('code', 'quorate doctor'), ' for a diagnosis.']
const explain = ({ what, remedy, code }) => `${sentence(`${what}; ${remedy}`)} [${code}]`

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
  const [worst, ...others] = cluster.findings.filter(finding => finding.severity !== 'advice').map(explain)
  if (cluster.serves && worst) {
    show('warn', 'Needs attention', 'The cluster is available, but needs attention', worst, others)
  } else if (cluster.serves) {
    show('good', cluster.only_observers ? 'Following' : 'Available')
  } else if (cluster.only_observers) {
    show('bad', 'Behind', 'This observer is not following the cluster', sentence(cluster.outage), [
      'Check the network between this observer and the machines of the cluster.',
      'Open the dashboard of one of those machines to see whether the cluster is available.', ...others,
    ])
  } else if (cluster.serves_is_unknown) {
    show('bad', 'Unknown', 'This machine cannot tell whether the cluster is available', sentence(cluster.outage), [
      'Check the network between this machine and the others.', 'Open the dashboard of another machine.', doctor(), ...others,
    ])
  } else if (!cluster.cluster && worst) {
    show('bad', 'No cluster', 'This machine belongs to no cluster', worst, others)
  } else {
    show('bad', 'Unavailable', 'The cluster is unavailable', sentence(cluster.outage), [
      ...outageAdvice(cluster), ...others,
    ])
  }
}

// Reports that the request for /api/cluster failed.
export function showError(error) {
  if (error.status === 401) return show('warn', 'Not logged in', 'Reload the page to log in', sentence(error.message))
  const reason = error.status ? sentence(error.message) : 'The cluster may still be available. Open the dashboard of another machine.'
  show('bad', 'No connection', 'This machine is not responding, so the page is out of date', reason)
}

function outageAdvice({ nodes, server }) {
  const silentNodes = nodes.filter(node => !node.reachable)
  const describe = node => [node.id && nameOf(node), node.machine_address].filter(Boolean).join(' at ')
  // A witness or a separate server has no node.
  const hasNode = member => nodes.some(node => node.machine_address === member.address)
  const silentServers = (server.all ?? []).filter(member => !member.heard && !hasNode(member))
  const silent = [...silentNodes.map(describe), ...silentServers.map(member => `the server at ${member.address}`)]
  if (!silent.length) return ['Wait a few seconds, because an election may be in progress.', doctor()]
  return [
    `Start or reconnect ${new Intl.ListFormat('en').format(silent)}. The cluster recovers automatically when enough machines are back.`,
    'Open the dashboard of another machine. If only this machine is cut off, the cluster is still available there.',
    [doctor(), ' Do not delete any data directory.'].flat(),
  ]
}

function show(tone, label, headline, reason, advice = []) {
  $('state').className = 'pill ' + tone
  $('state').textContent = label
  document.title = [tone !== 'good' && label, name, 'Quorate'].filter(Boolean).join(' · ')
  $('alarm').hidden = !headline
  $('alarm').className = tone
  // `fill` leaves unchanged text alone, so a screen reader does not announce the banner again after each poll.
  fill($('alarm'), h('strong', headline), h('span', reason), advice.length > 0 && h('ol', advice.map(step => h('li', step))))
}
