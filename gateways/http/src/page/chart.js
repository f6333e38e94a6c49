// A line chart of one time range. Outages are shaded, and the legend shows the values under the pointer.

import { duration, fill, h, svg } from './ui.js'

const HEIGHT = 140, LEFT = 52, TOP = 10, BOTTOM = HEIGHT - 22

// Rounds up to 2, 4, 6, 10, 20 and so on, so that the middle of the axis is a round number too.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value))
  return [1, 2, 4, 6, 10].find(step => step * power >= value) * power
}

// Each of `lines` is a pair of a field name and its label. The vertical axis extends at least to `least`.
export function chart(title, lines, format, least) {
  const legend = h('div.legend'), plot = h('div.plot')
  let points = [], rangeMs = 0, pointer = null
  plot.onpointermove = event => { pointer = event.clientX - plot.getBoundingClientRect().left; draw() }
  plot.onpointerleave = () => { pointer = null; draw() }
  new ResizeObserver(() => { if (points.length) draw() }).observe(plot)

  function draw() {
    if (points.length < 2) return fill(plot, h('p.empty', 'Collecting data…'))
    const width = plot.clientWidth, first = points.at(-1).at_ms - rangeMs
    const top = roundUp(Math.max(least, ...points.flatMap(point => lines.map(([field]) => point[field] ?? 0))))
    const x = point => Math.round(LEFT + (point.at_ms - first) / rangeMs * (width - LEFT - 4))
    const y = value => Math.round(BOTTOM - value / top * (BOTTOM - TOP))
    const shown = points.find(point => pointer != null && x(point) >= pointer) ?? points.at(-1)
    const ago = ms => `${duration(ms * 1000)} ago`
    fill(legend, lines.map(([field, label], at) =>
      h('span.series-' + at, h('i'), label, h('b', shown[field] == null ? '–' : format(shown[field])))))
    fill(plot, svg('svg', { width, height: HEIGHT, role: 'img', 'aria-label': title },
      points.slice(1).map((point, at) => !point.serves &&
        svg('rect.outage', { x: x(points[at]), width: Math.max(1, x(point) - x(points[at])), y: TOP, height: BOTTOM - TOP })),
      [0, top / 2, top].map(value => [
        svg('line.grid', { x1: LEFT, x2: width, y1: y(value), y2: y(value) }),
        svg('text.end', { x: LEFT - 8, y: y(value) + 4 }, format(value))]),
      svg('text', { x: LEFT, y: HEIGHT - 4 }, ago(rangeMs)),
      svg('text.end', { x: width, y: HEIGHT - 4 }, pointer == null ? 'now' : new Date(shown.at_ms).toLocaleTimeString()),
      lines.map(([field], at) => svg('g.series-' + at, runs(points, field).map(run => {
        const path = run.map(point => `${x(point)},${y(point[field])}`).join('L')
        return [svg('path.area', { d: `M${x(run[0])},${BOTTOM}L${path}V${BOTTOM}z` }), svg('path.curve', { d: `M${path}h0` })]
      }))),
      pointer != null && svg('line.cursor', { x1: x(shown), x2: x(shown), y1: TOP, y2: BOTTOM })))
  }

  return {
    element: h('div.chart', h('div.head', h('h3', title), legend), plot),
    show(cluster) {
      if (!cluster.points) return fill(plot, h('p.empty', 'Only administrators can see this chart.'))
      rangeMs = cluster.range_ms
      points = cluster.points.filter(point => point.at_ms >= cluster.points.at(-1).at_ms - rangeMs)
      draw()
    },
  }
}

// Splits the points into runs in which the field has a value.
function runs(points, field) {
  const all = [[]]
  for (const point of points) {
    if (point[field] == null) all.push([])
    else all.at(-1).push(point)
  }
  return all.filter(run => run.length)
}
