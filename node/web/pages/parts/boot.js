// The order in which a guest's firmware tries its disks and CDs.
import { html } from '../lib/ui.js';
import { commandLine, quoted } from '../lib/command.js';
import { Field } from './bits.js';
import { Card, operate } from './operate.js';
import { orAtNextStart } from './pending.js';
import { t } from '../words.js';
import { boot } from '../words/guest.js';

/**
 * @import { Guest, Values } from '../lib/types.js'
 * @typedef {{ name: string, uuid: string, kernel?: string, boot?: string[], cdroms?: object[], disks?: { name: string, bus?: string }[] }} Spec
 */

/** @param {string} device */
const labelOf = device => device === 'cdrom' ? boot.cdrom : device;

/** @param {Spec} spec */
function devicesOf({ disks = [], cdroms = [] }) {
  const names = disks.filter(({ bus }) => bus !== 'firmware' && bus !== 'tpm').map(disk => disk.name);
  return cdroms.length ? [...names, 'cdrom'] : names;
}

/** @param {Values} values */
const orderOf = values => [...new Set(Object.values(values).filter(Boolean))];

/**
 * @param {Guest} guest
 * @param {Spec} spec
 */
function edit(guest, spec) {
  const devices = devicesOf(spec);
  const options = { '': boot.unset, ...Object.fromEntries(devices.map(device => [device, labelOf(device)])) };
  const places = devices.slice(0, Math.max(boot.places.length, spec.boot?.length ?? 0));

  operate({
    title: t.settingsOf(boot.title, spec.name),
    text: boot.text,
    fields: places.map((_, i) => html`<${Field} label=${boot.places[i] ?? i + 1} name="boot${i}" options=${options} defaultValue=${spec.boot?.[i] ?? ''} />`),
    command: values => `${commandLine('vm set', [spec.name])} --boot ${quoted(orderOf(values).join(','))} --pending`,
    work: values => orAtNextStart('PATCH', guest, { boot: orderOf(values) }),
  });
}

/** @param {{ guest: Guest, spec: Spec, nextSpec: Spec }} props */
export const BootOrder = ({ guest, spec, nextSpec }) => !spec.kernel && devicesOf(spec).length > 0 && html`
  <${Card} title=${boot.title} actions=${[[t.change, () => edit(guest, nextSpec)]]}>
    <p>${spec.boot?.map(labelOf).join(' → ') || boot.standard}</p>
  <//>`;
