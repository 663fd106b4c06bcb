// Converts between a guest's NICs and rules, and the values of their forms.

/** @typedef {Record<string, string | number | boolean | string[] | undefined>} NIC */
/** @typedef {Record<string, string | undefined>} Values */

/** @param {string | undefined} text */
export const rulesOf = text => text?.split(/\s+/).filter(Boolean) ?? [];

/**
 * onlyOne returns the bridge that a form may fill in. Among several, a guess could put a guest on the hosts' own network.
 * @param {string[]} [bridges]
 */
export const onlyOne = bridges => bridges?.length === 1 ? bridges[0] : '';

/**
 * optionsOf returns every option that a form can set for its kind of NIC.
 * @param {Values} values
 * @returns {NIC}
 */
function optionsOf(values) {
  const { kind = 'bridge', mac } = values;
  if (kind === 'user') return { type: 'user', mac, host_access: Boolean(values.host_access) };
  return {
    [kind]: values.attachment, mac, vlan: Number(values.vlan) || 0, trunk: values.trunk?.trim() || 'none',
    ip: values.ip?.split(/[\s,]+/).filter(Boolean) ?? [], filter: values.any_mac ? 'off' : 'mac',
    dhcp_server: Boolean(values.dhcp_server), any_address: Boolean(values.any_address),
  };
}

/**
 * formOf returns the values with which the form of a NIC begins.
 * @param {NIC} nic
 * @returns {Values}
 */
export function formOf(nic) {
  const check = (/** @type {unknown} */ isOn) => isOn ? 'on' : undefined;
  return {
    kind: nic.network ? 'network' : String(nic.type ?? 'bridge'), attachment: String(nic.network ?? nic.bridge ?? ''), mac: String(nic.mac ?? ''),
    vlan: String(nic.vlan ?? ''), trunk: nic.trunk === 'none' ? '' : String(nic.trunk ?? ''), ip: [nic.ip ?? []].flat().join(' '),
    any_mac: check(nic.type === 'bridge' && nic.filter !== 'mac'),
    dhcp_server: check(nic.dhcp_server), any_address: check(nic.any_address), host_access: check(nic.host_access),
  };
}

/**
 * changedOptions returns only what the user has changed, so that the agent's defaults apply to the rest.
 * @param {NIC} nic
 * @param {Values} values
 * @returns {NIC}
 */
export function changedOptions(nic, values) {
  const keepsType = (values.kind === 'user') === (nic.type === 'user');
  const before = optionsOf(keepsType ? formOf(nic) : { kind: values.kind, mac: formOf(nic).mac });
  const changed = Object.entries(optionsOf(values))
    .filter(([key, value]) => String(value ?? '') !== String(before[key] ?? '') || (key === 'type' && !keepsType));
  return Object.fromEntries(changed);
}

/**
 * withOptions does for one NIC what `vmctl vm nic set` does.
 * @param {NIC} nic
 * @param {NIC} options
 * @returns {NIC}
 */
export function withOptions(nic, options) {
  const isMoved = 'bridge' in options || 'network' in options;
  const changesType = nic.type === 'user' ? isMoved : options.type === 'user';
  const dropped = ['trunk', 'dhcp_server', 'any_address', 'host_access', ...isMoved ? ['bridge', 'network'] : []];
  const kept = Object.entries(nic).filter(([key]) => changesType ? ['mac', 'model', 'slot'].includes(key) : !dropped.includes(key));
  return { ...Object.fromEntries(kept), ...options };
}

/**
 * optionText formats options as the command line takes them.
 * @param {NIC} options
 */
export const optionText = options => Object.entries(options).flatMap(([key, value]) => {
  if (key === 'type') return value;
  if (typeof value === 'boolean') return `${key.replaceAll('_', '-')}=${value ? 'on' : 'off'}`;
  const items = [value].flat().filter(Boolean);
  if (items.length === 0) return key === 'mac' ? [] : `${key}=none`;
  return items.map(item => `${key}=${item}`);
}).join(',');
