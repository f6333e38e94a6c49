// The diagram of the cluster: the nodes on a ring, and the heartbeats between them.

import { svg } from './ui.js'

const WIDTH = 440, HEIGHT = 300

export const nameOf = node => node.role === 'observer' ? 'obs' : node.id ? 'n' + node.id : '?'

// Returns the colour and the label for a node. During an outage, no node is shown as healthy.
export function stateOf(node, cluster) {
  if (!node.reachable) return { tone: 'bad', label: 'not responding' }
  if (node.role === 'observer') return { tone: cluster.serves ? 'good' : 'warn', label: 'observer' }
  if (!cluster.serves) return { tone: 'warn', label: 'unavailable' }
  if (node.role === 'coordinator') return { tone: 'lead', label: 'coordinator' }
  if (node.role === 'member') return { tone: 'good', label: 'member' }
  return { tone: 'warn', label: node.role === 'learner' ? 'catching up' : node.role }
}

export function picture(cluster) {
  const { nodes } = cluster, radius = nodes.length > 7 ? 18 : 30
  const ring = nodes.map((node, at) => {
    const angle = 2 * Math.PI * at / nodes.length + (nodes.length === 2 ? Math.PI / 2 : 0)
    return { node, x: Math.sin(angle), y: -Math.cos(angle) }
  })
  // A ring with an odd number of nodes is not symmetric from top to bottom, so centre the nodes instead of the ring.
  const ys = ring.map(it => it.y), middle = (Math.min(...ys) + Math.max(...ys)) / 2
  const places = ring.map(({ node, x, y }) =>
    ({ node, x: Math.round(WIDTH / 2 + x * 140), y: Math.round(HEIGHT / 2 + (y - middle) * (nodes.length === 3 ? 115 : 95)) }))
  const links = places.flatMap((one, at) => places.slice(at + 1).map(other => link(one, other)))
  const summary = nodes.map(node => `${nameOf(node)}: ${stateOf(node, cluster).label}`).join(', ')
  return svg('svg.picture', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: 'img', 'aria-label': summary }, links,
    places.map(({ node, x, y }) => {
      const { tone, label } = stateOf(node, cluster)
      return svg('g.node.' + tone, { transform: `translate(${x} ${y})` },
        svg('circle.halo', { r: radius + 6 }), svg('circle.disc', { r: radius }),
        svg('text.name', { y: 6 }, nameOf(node)),
        svg('text.role', { y: y < HEIGHT / 2 ? -radius - 13 : radius + 23 }, label))
    }))
}

function link(one, other) {
  const hears = (node, peer) => node.reachable && !node.suspects.includes(peer.id)
  const line = (kind, from, to) => svg('line.' + kind, { x1: from.x, y1: from.y, x2: to.x, y2: to.y, pathLength: 100 })
  if (!hears(one.node, other.node) || !hears(other.node, one.node)) return line('silent', one, other)
  return svg('g', line('link', one, other), line('beat', one, other), line('beat', other, one))
}
