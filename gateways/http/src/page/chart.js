// A chart of the last minutes. Outages are shaded, and the legend shows the values under the pointer.

import { fill, h, svg } from './ui.js'

const HEIGHT = 170, LEFT = 52, TOP = 10, BOTTOM = HEIGHT - 22

// The next of 2, 4, 6, 10, 20, …: half of it is round too.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value))
  return [1, 2, 4, 6, 10].find(step => step * power >= value) * power
}

// `lines` are pairs of a field of the points and its label. The axis goes at least up to `least`.
export function chart(title, lines, format, least) {
  const legend = h('div.legend'), plot = h('div.plot')
  let points = [], pointer = null
  plot.onpointermove = event => { pointer = event.clientX - plot.getBoundingClientRect().left; draw() }
  plot.onpointerleave = () => { pointer = null; draw() }
  new ResizeObserver(() => { if (points.length) draw() }).observe(plot)

  function draw() {
    if (points.length < 2) return fill(plot, h('p.empty', 'Measuring…'))
    const width = plot.clientWidth, first = points[0].at_ms, span = Math.max(1, points.at(-1).at_ms - first)
    const top = roundUp(Math.max(least, ...points.flatMap(point => lines.map(([field]) => point[field] ?? 0))))
    const x = point => Math.round(LEFT + (point.at_ms - first) / span * (width - LEFT - 4))
    const y = value => Math.round(BOTTOM - value / top * (BOTTOM - TOP))
    const shown = points.find(point => pointer != null && x(point) >= pointer) ?? points.at(-1)
    const clock = point => new Date(point.at_ms).toLocaleTimeString()
    fill(legend, lines.map(([field, label], at) =>
      h('span.series-' + at, h('i'), label, h('b', shown[field] == null ? '–' : format(shown[field])))))
    fill(plot, svg('svg', { width, height: HEIGHT, role: 'img', 'aria-label': title },
      points.slice(1).map((point, at) => !point.serves &&
        svg('rect.outage', { x: x(points[at]), width: x(point) - x(points[at]), y: TOP, height: BOTTOM - TOP })),
      [0, top / 2, top].map(value => [
        svg('line.grid', { x1: LEFT, x2: width, y1: y(value), y2: y(value) }),
        svg('text.end', { x: LEFT - 8, y: y(value) + 4 }, format(value))]),
      svg('text', { x: LEFT, y: HEIGHT - 4 }, clock(points[0])),
      svg('text.end', { x: width, y: HEIGHT - 4 }, pointer == null ? 'now' : clock(shown)),
      lines.map(([field], at) => svg('g.series-' + at, runs(points, field).map(run => {
        const path = run.map(point => `${x(point)},${y(point[field])}`).join('L')
        return [svg('path.area', { d: `M${x(run[0])},${BOTTOM}L${path}V${BOTTOM}z` }), svg('path.curve', { d: `M${path}h0` })]
      }))),
      pointer != null && svg('line.cursor', { x1: x(shown), x2: x(shown), y1: TOP, y2: BOTTOM })))
  }

  return {
    element: h('section.card', h('div.head', h('h2', title), legend), plot),
    show(all) {
      if (!all) return fill(plot, h('p.empty', 'Only administrators see this.'))
      points = all
      draw()
    },
  }
}

// Splits the points where the field has no value.
function runs(points, field) {
  const all = [[]]
  for (const point of points) {
    if (point[field] == null) all.push([])
    else all.at(-1).push(point)
  }
  return all.filter(run => run.length)
}
