// The Settings page: the cluster's current settings and their defaults.

import { ask, fill, h, pill, table } from '../ui.js'

function open(root) {
  const list = h('div')
  root.append(h('section.card', h('div.head', h('h2', 'Settings'),
    h('span.dim', 'Change a setting with ', h('code', 'quorate settings set NAME VALUE'))), list))
  return async () => {
    const rows = (await ask('settings')).map(it => [
      h('code', it.name),
      [h('b', it.value || '–'), it.value !== it.default && pill('lead', 'changed')],
      h('span.dim', it.default || '–'),
    ])
    fill(list, table(['Setting', 'Value', 'Default'], rows))
  }
}

export default { id: 'settings', title: 'Settings', open }
