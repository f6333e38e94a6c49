// The Users page: users, roles and quotas. Only administrators can see it.

import { ask, bytes, card, empty, fill, h, pill, table } from '../ui.js'

function quotaRow(quota) {
  const percent = Math.floor(100 * quota.bytes / Math.max(quota.bytes_max, 1))
  const prefix = h('span', h('code', quota.prefix + '*'), quota.shard ? ` in shard ${quota.shard}` : '')
  return [prefix, String(quota.keys), bytes(quota.bytes), bytes(quota.bytes_max), pill(percent >= 90 ? 'warn' : 'info', percent + '%')]
}

function open(root) {
  const users = h('div'), roles = h('div'), quotas = h('div')
  let denied = null
  root.append(card('Users', users), card('Roles', roles), card('Quotas', quotas))
  return async cluster => {
    // Each denied request adds a line to the audit log, so do not retry.
    if (denied) throw denied
    const found = await ask('users').catch(error => {
      if (error.status === 403) denied = error
      throw error
    })
    const rolesOf = user => user.name === 'root' ? 'all permissions'
      : user.roles.length ? user.roles.map(role => pill('info', role)) : h('span.dim', 'none')
    fill(users, found.users.length
      ? table(['User', 'Authentication', 'Roles'],
        found.users.map(user => [h('b', user.name), user.password ? 'password' : 'certificate', rolesOf(user)]))
      : empty('There are no users. ', h('code', 'quorate user add NAME'), ' adds one.'),
    h('p.note', cluster.access_control ? 'Access control is on.' : 'Access control is off.'))
    const permissionsOf = role => role.grants.length
      ? role.grants.map(grant => h('div', grant.permissions, ' ', h('code', grant.keys)))
      : role.name === 'root' ? 'all' : 'none'
    fill(roles, found.roles.length
      ? table(['Role', 'Permissions'], found.roles.map(role => [h('b', role.name), permissionsOf(role)]))
      : empty('There are no roles.'))
    fill(quotas, found.quotas?.length
      ? table(['Prefix', 'Keys', 'Used', 'Limit', 'Usage'], found.quotas.map(quotaRow))
      : found.quotas ? empty('There are no quotas. ', h('code', 'quorate quota set PREFIX SIZE'), ' sets one.')
        : empty('Quota usage is unknown while part of the cluster is unavailable.'))
    if (found.has_more_quotas) quotas.append(h('p.note', 'These are the fullest quotas. ', h('code', 'quorate quota list'), ' shows all.'))
  }
}

export default { id: 'users', title: 'Users', open }
