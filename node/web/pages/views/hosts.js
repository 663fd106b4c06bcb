// The hosts with their maintenance mode, storage pools, devices and images.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { bytes, moment } from '../lib/format.js';
import { namedCall } from '../lib/jobs.js';
import { maintenanceOutcome } from '../lib/results.js';
import { Badge, Check, Code, Field, List } from '../parts/bits.js';
import { ask } from '../parts/dialog.js';
import { Images } from '../parts/images.js';
import { Card, choices, Item, operate, useList } from '../parts/operate.js';
import { links } from '../parts/incident.js';
import { t } from '../words.js';

export const drainText = guests =>
  [t.drainText, ...guests.filter(guest => guest.run && guest.refusals?.migrate).map(guest => t.cannotMigrate(guest.name, guest.refusals.migrate))].join(' ');

const setMaintenance = (node, on, guests) => operate({
  title: on ? t.drainNamed(node) : t.returnNamed(node), text: on ? drainText(guests) : t.returnText, verb: on ? t.startMaintenance : t.endMaintenance,
  command: () => commandLine('node maintenance', [on ? 'on' : 'off'], { node }),
  work: async (_, tell) => {
    tell({ detached: true });
    const report = await namedCall(tell.allowCancel(), node, routing => call('POST', '/v1/node/maintenance', { on }, undefined, routing));
    return maintenanceOutcome(report, on);
  },
});

function Host({ host, pair, may }) {
  const drained = host.state === 'maintenance', about = host.name === pair.self ? pair.status.node : host;
  const guests = pair.status.vms.filter(guest => guest.owner === host.name);
  return html`<${Card} title=${host.name}
    actions=${[may('operate') && host.reachable && [drained ? t.endMaintenance : t.startMaintenance, () => setMaintenance(host.name, !drained, guests)]]}>
    <${List} rows=${[
      [t.state, html`<${Badge} tone=${!host.reachable ? 'bad' : drained ? 'warn' : 'good'}>${!host.reachable ? t.silent : drained ? t.maintenance : t.up}<//>`],
      [t.addresses, (host.paths?.map(path => path.addr) ?? [host.addr]).join(', ')],
      [t.guests, links(guests)],
      [t.machine, host.cpus && t.size(host.cpus, bytes(host.memory_bytes))], ['vmctl', about.version], ['QEMU', about.qemu],
      [t.certificate, about.console && t.ends(moment(about.console.certificate_expires))],
    ]} />
  <//>`;
}

const Witness = ({ witness }) => html`<${Card} title=${t.witnessNamed(witness.name)}>
  <${List} rows=${[
    [t.state, html`<${Badge} tone=${witness.reachable ? 'good' : 'bad'}>${witness.reachable ? t.up : t.silent}<//>`], [t.addresses, witness.addr],
  ]} />
<//>`;

// addHost prepares the cluster, and shows the command with which the new host joins it.
function addHost({ status: { cluster }, hosts }) {
  const grows = hosts.length === 2 && !cluster.grown;
  operate({
    title: t.addHost, text: grows ? t.growText : t.addHostText, verb: t.createJoinCommand,
    fields: !cluster && html`<${Field} label=${t.clusterName} name="name" required />`,
    command: ({ name }) => cluster ? `${grows ? 'vmctl cluster grow\n' : ''}vmctl cluster token` : commandLine('cluster init', [name || 'NAME']),
    work: async ({ name }) => {
      const prepared = !cluster ? await call('POST', '/v1/cluster/init', { name }) : grows && await call('POST', '/v1/cluster/grow', {});
      const token = await call('POST', '/v1/cluster/token');
      ask({ title: t.addHost, text: t.joinText(moment(token.expires)), fields: html`<${Code} text=${token.command} />` });
      return { warnings: prepared.warnings };
    },
  });
}

function addPool(nodes) {
  const on = ({ node }) => node ? [node] : nodes, options = values => ({ default: Boolean(values.default), shared: Boolean(values.shared) });
  operate({
    title: t.addPool, verb: t.add,
    fields: html`<${Field} label=${t.name} name="name" required /><${Field} label=${t.location} hint=${t.poolHint} name="location" required />
      <${Field} label=${t.host} name="node" options=${{ '': t.allHosts, ...choices(nodes) }} />
      <${Check} label=${t.isDefaultPool} name="default" /><${Check} label=${t.isSharedPool} name="shared" />`,
    command: values => on(values).map(node =>
      commandLine('pool add', [values.name || 'NAME', values.location || 'LOCATION'], { ...options(values), node })).join('\n'),
    work: async values => {
      const warnings = [];
      for (const dryRun of [true, false]) {
        for (const node of on(values)) {
          const mapping = { name: values.name, location: values.location, ...options(values), dry_run: dryRun, if_absent: true };
          const pool = await call('POST', '/v1/pools', mapping, undefined, { node });
          warnings.push(...pool.warnings ?? []);
        }
      }
      return { warnings };
    },
  });
}

const removePool = ({ name, node }) => operate({
  title: t.removeNamed(`${name} ${t.on(node)}`), verb: t.remove, danger: true,
  command: () => commandLine('pool rm', [name], { node }),
  work: () => call('DELETE', `/v1/pools?name=${encodeURIComponent(name)}`, undefined, undefined, { node }),
});

function Pools({ nodes, admin }) {
  const { value, error } = useList('/v1/pools');
  return html`<${Card} title=${t.pools} error=${error} actions=${admin && [[t.addPool, () => addPool(nodes)]]}>
    ${value?.map(pool => html`<${Item} name=${`${pool.name} ${t.on(pool.node)}`}
      actions=${admin && pool.name !== 'local' && [[t.remove, () => removePool(pool)]]}
      details=${[
        [pool.location, pool.default && t.defaultPool, pool.shared && t.sharedPool],
        pool.problem ?? (pool.total_bytes && t.free(t.partOf(bytes(pool.free_bytes), bytes(pool.total_bytes)))),
      ]}>
      <${Badge} tone=${pool.problem ? 'bad' : 'good'}>${pool.problem ? t.unavailable : t.available}<//>
    <//>`)}
  <//>`;
}

// Locations asks where each node has a device, and suggests what is plugged in there.
function Locations({ nodes, before }) {
  const found = useList('/v1/devices/scan', 0).value?.devices.filter(one => !one.problem && !one.device);
  return nodes.map((node, i) => html`<${Field} label=${t.locationOn(node)} hint=${i === 0 ? t.deviceHint : undefined} name=${`on-${node}`}
    list=${`plugged-${i}`} defaultValue=${before(node)} />
    <datalist id=${`plugged-${i}`}>
      ${found?.filter(one => one.node === node).map(one => html`<option value=${one.location}>${one.description}</option>`)}</datalist>`);
}

export function mapDevice(nodes, device) {
  const before = node => device?.mappings.find(mapping => mapping.node === node)?.location ?? '';
  const on = values => nodes.map(node => [node, values[`on-${node}`] ?? '']).filter(([node, location]) => location || before(node));
  operate({
    title: device ? t.changeNamed(device.name) : t.addDevice,
    fields: html`<${Field} label=${t.name} name="name" defaultValue=${device?.name ?? ''} readonly=${Boolean(device)} required />
      <${Locations} ...${{ nodes, before }} /><${Check} label=${t.evenIfAbsent} name="force" />`,
    command: values => commandLine('device add', [values.name || 'NAME'], {
      on: on(values).map(([node, location]) => `${node}=${location || 'none'}`), force: Boolean(values.force),
    }),
    work: values => call('POST', '/v1/devices', {
      name: values.name, on: Object.fromEntries(on(values)), force: Boolean(values.force), if_absent: !device,
      if_unchanged: device && Object.fromEntries(device.mappings.map(({ node, location }) => [node, location])),
    }),
  });
}

const removeDevice = ({ name }) => operate({
  title: t.removeNamed(name), verb: t.remove, danger: true,
  command: () => commandLine('device rm', [name]),
  work: () => call('DELETE', `/v1/devices?name=${encodeURIComponent(name)}`),
});

function Devices({ nodes, admin }) {
  const { value, error } = useList('/v1/devices', 5000);
  return html`<${Card} title=${t.devices} error=${error} empty=${value?.length === 0 && t.noDevices}
    actions=${admin && [[t.addDevice, () => mapDevice(nodes)]]}>
    ${value?.map(device => html`<${Item} name=${device.name}
      actions=${admin && [[t.change, () => mapDevice(nodes, device)], !device.vm && [t.remove, () => removeDevice(device)]]}
      details=${[device.vm && t.usedBy(device.vm), ...device.mappings.map(({ node, location, problem }) => `${node}: ${problem ?? location}`)]}>
      ${device.mappings.some(mapping => mapping.problem) && html`<${Badge} tone="warn">${t.missing}<//>`}
    <//>`)}
  <//>`;
}

export function Hosts({ pair, may }) {
  const nodes = pair.hosts.map(host => host.name), admin = may('administer');
  return html`<div class="row"><h1 class="grow">${t.hosts}</h1>${admin && html`<button onClick=${() => addHost(pair)}>${t.addHost}</button>`}</div>
    <div class="halves">${pair.hosts.map(host => html`<${Host} key=${host.name} ...${{ host, pair, may }} />`)}
      ${pair.status.cluster?.witness && html`<${Witness} witness=${pair.status.cluster.witness} />`}</div>
    <div class="halves"><${Pools} ...${{ nodes, admin }} /><${Devices} ...${{ nodes, admin }} /></div>
    ${admin && html`<div class="halves">${pair.hosts.filter(host => host.reachable).map(({ name }) => html`<${Images} key=${name} node=${name} />`)}</div>`}`;
}
