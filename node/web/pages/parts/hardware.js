// A guest's disks, NICs and host devices, with their forms.
import { html } from '../lib/ui.js';
import { call, ifUnchanged, ofGuest } from '../lib/api.js';
import { commandLine, optionList, withoutEmpty } from '../lib/command.js';
import { sizeAndUse } from '../lib/format.js';
import { changedOptions, formOf, onlyOne, optionText, rulesOf, withOptions } from '../lib/nics.js';
import { Badge, Check, Field, List } from './bits.js';
import { ask } from './dialog.js';
import { ImageField } from './images.js';
import { Card, choices, detached, Item, operate, useList } from './operate.js';
import { orAtNextStart } from './pending.js';
import { t } from '../words.js';
import { summary } from '../words/guest.js';
import { network } from '../words/network.js';
import { stored } from '../words/results.js';

const mustStop = (guest, device) => guest.run && !device.removable;
const explainStop = guest => ask({ title: t.notPossible(t.remove, guest.name), text: summary.notRemovable });

const addDisk = (guest, pools) => operate({
  title: t.addDisk, verb: t.add, forcible: true,
  fields: html`<${Field} label=${t.diskSize} hint=${t.sizeHint} name="size" />
    <${ImageField} label=${t.diskImage} hint=${t.blankDiskHint} name="image" node=${guest.owner} />
    <${Field} label=${t.pool} name="pool" options=${{ '': t.defaultPool, ...pools }} />`,
  command: values => commandLine('vm disk add', [guest.name, optionList(values) || 'SIZE'], { pending: true }),
  work: (values, tell, signal, force) => {
    if (!values.size && !values.image) throw Object.assign(new Error(t.needsSize), { field: 'size' });
    return orAtNextStart('POST', guest, withoutEmpty(values), { list: 'disks', force });
  },
});

const resizeDisk = (guest, disk) => operate({
  title: t.resizeNamed(network.partOf(disk.name, guest.name)), verb: t.resize, forcible: true,
  fields: html`<${Field} label=${t.diskSize} hint=${t.resizeHint} name="size" defaultValue=${disk.size ?? ''} required />`,
  command: ({ size }) => commandLine('vm disk resize', [guest.name, disk.name, size || 'SIZE']),
  work: (values, tell, signal, force) =>
    call('POST', `${ofGuest(guest.uuid, 'disks', disk.name, 'resize')}?force=${force}`, values, undefined, ifUnchanged(guest)),
});

const moveDisk = (guest, disk, pools, current) => operate({
  title: t.moveNamed(network.partOf(disk.name, guest.name)), verb: t.moveDisk,
  fields: html`<${Field} label=${t.pool} name="pool" options=${pools} defaultValue=${Object.keys(pools).find(pool => pool !== current)} />
    <${Check} label=${t.moveReplica} name="replica" />`,
  command: ({ pool, replica }) => commandLine('vm disk move', [guest.name, disk.name, pool], { replica: Boolean(replica) }),
  work: ({ pool, replica }, tell) => detached(ofGuest(guest.uuid, 'disks', disk.name, 'move'), { pool, replica: Boolean(replica) }, tell, ifUnchanged(guest)),
});

export const removeDisk = (guest, disk) => operate({
  title: t.removeNamed(network.partOf(disk.name, guest.name)), text: summary.keepsFile, verb: t.remove, danger: true,
  fields: html`<${Check} label=${t.deleteData} name="erase" />`,
  command: ({ erase }) => commandLine('vm disk rm', [guest.name, disk.name], { delete: Boolean(erase) }),
  work: ({ erase }) => call('DELETE', `${ofGuest(guest.uuid, 'disks', disk.name)}?delete=${Boolean(erase)}`, undefined, undefined, ifUnchanged(guest)),
});

const addDrive = guest => operate({
  title: t.addDrive, verb: t.add,
  fields: html`<${ImageField} label=${t.cdImage} name="image" node=${guest.owner} required />`,
  command: ({ image }) => commandLine('vm set', [guest.name], { cdrom: image || 'FILE', pending: true }),
  work: drive => orAtNextStart('PATCH', guest, { cdroms: [drive] }),
});

const detachStored = (guest, { name }) => operate({
  title: stored.detachNamed(network.partOf(name, guest.name)), verb: stored.detach,
  command: () => commandLine('vm disk rm', [guest.name, name]),
  work: () => call('DELETE', ofGuest(guest.uuid, 'disks', name), undefined, undefined, ifUnchanged(guest)),
});

export function Disks({ guest, spec, nextSpec }) {
  const pools = choices(useList('/v1/pools', 60000).value?.map(pool => pool.name) ?? []);
  const hasDrive = [spec, nextSpec].some(one => one.cdroms?.length);
  return html`<${Card} title=${t.disks} actions=${[[t.addDisk, () => addDisk(guest, pools)], !hasDrive && [t.addDrive, () => addDrive(guest)]]}>
    ${spec.disks?.filter(disk => !['firmware', 'tpm'].includes(disk.bus)).map(disk => {
      const file = guest.disks?.find(one => one.name === disk.name) ?? {};
      return html`<${Item} name=${disk.name} details=${[
        [sizeAndUse(file, disk.size), disk.bus ?? 'virtio', t.inPools(file.pool, file.replica_pool, file.shared)],
        file.displaced && (file.returning ? t.returning : t.displaced), file.warning]}
        actions=${[
        [t.resize, () => resizeDisk(guest, disk)], Object.keys(pools).length > 1 && [t.moveDisk, () => moveDisk(guest, disk, pools, file.pool)],
        [t.remove, () => mustStop(guest, disk) ? explainStop(guest) : removeDisk(guest, disk)],
      ]} />`;
    })}
    ${spec.attachments?.map(disk => html`<${Item} name=${disk.name} details=${[[disk.size, stored.attached(disk.disk, disk.snapshot.slice(0, 8))]]}
      actions=${[[stored.detach, () => detachStored(guest, disk)]]} />`)}
  <//>`;
}

function nicFields(nic, bridges = []) {
  const form = formOf(nic);
  return html`<div class="fields">
    <${Field} label=${t.network} name="kind" options=${t.nicKinds} defaultValue=${form.kind} />
    <${Field} label=${t.bridgeOrNetwork} name="attachment" list="bridges" defaultValue=${form.attachment} />
    <datalist id="bridges">${bridges.map(bridge => html`<option value=${bridge} />`)}</datalist>
    <${Field} label=${t.vlan} name="vlan" type="number" min="1" max="4094" defaultValue=${form.vlan} />
    <${Field} label=${network.trunk} hint=${network.trunkHint} name="trunk" defaultValue=${form.trunk} />
    <${Field} label=${t.mac} hint=${nic.mac ? undefined : t.macHint} name="mac" defaultValue=${form.mac} required=${Boolean(nic.mac)} />
    <${Field} label=${network.sources} hint=${network.sourcesHint} name="ip" defaultValue=${form.ip} />
  </div>
  ${Object.entries(network.permissions).map(([name, label]) => html`<${Check} ...${{ name, label }} defaultChecked=${Boolean(form[name])} />`)}`;
}

const addNIC = (guest, bridges = []) => operate({
  title: t.addNIC, verb: t.add, forcible: true, fields: nicFields(bridges.length > 0 ? { bridge: onlyOne(bridges) } : { type: 'user' }, bridges),
  command: values => commandLine('vm nic add', [guest.name, optionText(changedOptions({}, values)) || 'NIC'], { pending: true }),
  work: (values, tell, signal, force) => {
    if (values.kind !== 'user' && !values.attachment) throw Object.assign(new Error(network.needsName), { field: 'attachment' });
    return orAtNextStart('POST', guest, changedOptions({}, values), { list: 'nics', force });
  },
});

const editNIC = (guest, nextSpec, nic) => operate({
  title: t.changeNamed(network.partOf(nic.mac, guest.name)), fields: nicFields(nic),
  command: values => commandLine('vm nic set', [guest.name, nic.mac, optionText(changedOptions(nic, values)) || 'OPTIONS'], { pending: true }),
  work: values => orAtNextStart('PATCH', guest, { nics: nextSpec.nics.map(one => one === nic ? withOptions(nic, changedOptions(nic, values)) : one) }),
});

const removeNIC = (guest, { mac }) => operate({
  title: t.removeNamed(network.partOf(mac, guest.name)), verb: t.remove, danger: true,
  command: () => commandLine('vm nic rm', [guest.name, mac]),
  work: () => call('DELETE', ofGuest(guest.uuid, 'nics', mac), undefined, undefined, ifUnchanged(guest)),
});

export function NICs({ guest, spec, nextSpec }) {
  const { value: bridges, error } = useList(guest.state !== 'unknown' && '/v1/node/bridges', 0, guest.owner);
  const nextOf = nic => nextSpec.nics?.find(one => one.mac === nic.mac);
  const added = nextSpec.nics?.filter(nic => !spec.nics?.some(one => one.mac === nic.mac)) ?? [];
  return html`<${Card} title=${t.nics} error=${error} actions=${[[t.addNIC, () => addNIC(guest, bridges)]]}>
    ${[...spec.nics ?? [], ...added].map(nic => html`<${Item} name=${nic.network ?? nic.bridge ?? nic.tap ?? t.networks.user}
      details=${[[nic.mac, nic.model ?? 'virtio', nic.vlan && `${t.vlan} ${nic.vlan}`,
        formOf(nic).trunk && `${network.trunk}: ${nic.trunk}`], Object.keys(network.permissions).map(key => nic[key] && network.permissions[key])]}
      actions=${[!nic.tap && nextOf(nic) && [t.change, () => editNIC(guest, nextSpec, nextOf(nic))],
        [t.remove, () => mustStop(guest, nic) && !added.includes(nic) ? explainStop(guest) : removeNIC(guest, nic)]]}>
      ${added.includes(nic) && html`<${Badge} tone="warn">${t.pending}<//>`}
    <//>`)}
  <//>`;
}

const directions = { allow_in: network.allowIn, allow_out: network.allowOut };

const changedRules = (spec, values) => Object.keys(directions).map(key => [key, rulesOf(values[key])])
  .filter(([key, rules]) => rules.join(' ') !== (spec[key] ?? []).join(' '));

export const editFirewall = (guest, spec) => operate({
  title: t.settingsOf(network.firewall, spec.name),
  fields: html`${Object.entries(directions).map(([name, label]) => html`
    <${Field} ...${{ name, label }} hint=${network.rulesHint} lines="5" defaultValue=${(spec[name] ?? []).join('\n')} />`)}`,
  command: values => commandLine('vm set', [spec.name],
    Object.fromEntries(changedRules(spec, values).map(([key, rules]) => [key.replace('_', '-'), rules.length > 0 ? rules : 'any']))),
  work: values => call('PATCH', ofGuest(spec.uuid), Object.fromEntries(changedRules(spec, values)), undefined, ifUnchanged(guest)),
});

export const Firewall = ({ guest, spec }) => html`<${Card} title=${network.firewall} actions=${[[t.change, () => editFirewall(guest, spec)]]}>
  <${List} rows=${Object.entries(directions).map(([key, label]) => [label, spec[key]?.join(' · ') ?? network.everything])} />
<//>`;

const attach = (guest, { devices = [] }, names, device) => operate({
  title: device ? t.changeNamed(device.name) : t.attachDevice,
  fields: html`<${Field} label=${t.device} name="name" options=${choices(names)} />
    <${Check} label=${t.isRequired} name="required" defaultChecked=${device?.required} />`,
  command: ({ name, required }) => commandLine('vm set', [guest.name], { device: required ? `${name},required` : name, pending: true }),
  work: ({ name, required }) => {
    const entry = { name, required: Boolean(required) };
    const index = devices.findIndex(one => one.name === name);
    return orAtNextStart('PATCH', guest, { devices: index < 0 ? [...devices, entry] : devices.with(index, entry) });
  },
});

// An empty port keeps the later serial devices on their COM ports.
const withoutDevice = (list, name) => list.flatMap((one, i) => one.name !== name ? one
  : one.type === 'serial' && list.slice(i + 1).some(later => later.type === 'serial') ? { type: 'serial' } : []);

const detach = (guest, { devices = [] }, { name }) => operate({
  title: t.removeNamed(network.partOf(name, guest.name)), verb: t.remove, danger: true,
  command: () => commandLine('vm set', [guest.name], { 'remove-device': name, pending: true }),
  work: () => orAtNextStart('PATCH', guest, { devices: withoutDevice(devices, name) }),
});

export function Devices({ guest, nextSpec }) {
  const free = useList('/v1/devices').value?.filter(device => !device.vm).map(device => device.name) ?? [];
  return html`<${Card} title=${t.devices} actions=${[free.length > 0 && [t.attachDevice, () => attach(guest, nextSpec, free)]]}>
    ${!guest.devices && html`<p class="quiet">${free.length ? t.none : t.noFreeDevice}</p>`}
    ${guest.devices?.map(device => html`<${Item} name=${device.name} details=${[[device.type, device.required && t.required], device.problem]}
      actions=${[[t.change, () => attach(guest, nextSpec, [device.name], device)], [t.remove, () => detach(guest, nextSpec, device)]]}>
      ${(device.attached || device.problem) && html`<${Badge} tone=${device.attached ? 'good' : 'warn'}>${device.attached ? t.attached : t.missing}<//>`}
    <//>`)}
  <//>`;
}
