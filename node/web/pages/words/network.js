// The words of a guest's NICs and firewall.

export const network = {
  partOf: (/** @type {string} */ part, /** @type {string} */ guest) => `${part} of ${guest}`,
  chooseBridge: 'Choose one',
  none: 'The guest will have no network.',
  needsName: 'Name the bridge or the network.',
  trunk: 'Tagged VLANs', trunkHint: 'Such as 20+30, or all. Empty means none.',
  sources: 'Allowed source addresses', sourcesHint: 'Such as 10.0.0.5 or 10.0.1.0/24. Empty means any.',
  permissions: {
    dhcp_server: 'May hand out addresses and routes', any_address: 'May claim the address of a host or another guest',
    any_mac: 'May send from other MAC addresses', host_access: 'Behind NAT: may reach the services of its host',
  },
  firewall: 'Firewall', allowIn: 'Allowed inbound', allowOut: 'Allowed outbound', everything: 'Everything',
  rulesHint: 'One rule per line, such as tcp:5432@10.0.20.0/24, udp:53, icmp or none. Add ,nic=1 for the second NIC only. Empty allows everything.',
  dropped: 'Dropped frames',
  droppedFor: (/** @type {{nic: number, cause: string, frames: number}} */ { nic, cause, frames }) => `NIC ${nic} · ${cause} · ${frames}`,
};
