// A guest's settings, each group with its form.
import { html } from '../lib/ui.js';
import { call, ifSame, ifUnchanged, ofGuest } from '../lib/api.js';
import { commandLine, quoted, wordsOf } from '../lib/command.js';
import { Check, Field, List } from './bits.js';
import { BootOrder } from './boot.js';
import { Devices, Disks, Firewall, NICs } from './hardware.js';
import { Card, choices, detached, operate } from './operate.js';
import { orAtNextStart } from './pending.js';
import { t } from '../words.js';
import { summary } from '../words/guest.js';

const number = { type: 'number', step: 'any' };

// A setting has the name of its flag, and the path of its field in the spec. One that may be left empty has a value for
// that case, unset.
const groups = hosts => ({
  [t.cpuAndMemory]: [
    { flag: 'cpus', path: 'cpus', label: t.cpus, input: { type: 'number', min: 1 } },
    { flag: 'memory', path: 'memory', label: t.memory, input: { hint: t.sizeHint } },
    { flag: 'max-cpus', path: 'max_cpus', label: t.maxCPUs, unset: 0, input: { type: 'number', hint: t.maxHint } },
    { flag: 'max-memory', path: 'max_memory', label: t.maxMemory, unset: 0, input: { hint: t.maxHint } },
    { flag: 'display', path: 'display', label: t.display, input: { options: choices(['none', 'vnc']) } },
  ],
  [t.protection]: [
    { flag: 'protection', path: 'protection.level', label: t.level,
      input: { options: Object.fromEntries(Object.entries(t.levels).map(([level, { name }]) => [level, name])) } },
    { flag: 'durable', path: 'protection.durable', label: t.durable, check: true, unset: true },
    { flag: 'interval', path: 'protection.interval_seconds', label: t.interval, unset: 0.5, input: number },
    { flag: 'home', path: 'recovery.home', label: t.home, input: { options: choices(hosts.map(host => host.name)) } },
    { flag: 'failback', path: 'recovery.failback', label: t.failback, input: { options: choices(['never', 'when-synced']) } },
    { flag: 'priority', path: 'recovery.priority', label: t.priority, unset: 0, input: number },
    { flag: 'stop-timeout', path: 'restart.stop_timeout_seconds', label: t.stopTimeout, unset: 0, input: number },
    { flag: 'autostart', path: 'autostart', label: t.autostart, check: true },
  ],
  [t.limits]: [
    { flag: 'cpu-limit', path: 'limits.cpu', label: t.cpuLimit, unset: 0, input: number },
    { flag: 'cpu-weight', path: 'limits.cpu_weight', label: t.cpuWeight, unset: 0, input: number },
    { flag: 'memory-max', path: 'limits.memory', label: t.memoryLimit, unset: 0 },
    { flag: 'io-read', path: 'limits.io_read', label: t.ioRead, unset: 0, input: { hint: t.rateHint } },
    { flag: 'io-write', path: 'limits.io_write', label: t.ioWrite, unset: 0 },
    { flag: 'net-rate', path: 'limits.net_rate', label: t.netRate, unset: 0 },
  ],
});

const valueOf = (spec, { path }) => path.split('.').reduce((part, key) => part?.[key], spec);

function changedSettings(spec, settings, values) {
  return settings.flatMap(setting => {
    const before = valueOf(spec, setting), typed = values[setting.flag]?.trim() ?? '';
    if (setting.check) return Boolean(typed) === Boolean(before ?? setting.unset) ? [] : [[setting, Boolean(typed)]];
    if (typed === String(before ?? '')) return [];
    return [[setting, !typed ? setting.unset ?? '' : setting.input?.type === 'number' ? Number(typed) : typed]];
  });
}

const flagText = ([{ flag, check }, value]) => check ? `--${flag}=${value}` : `--${flag} ${quoted(value)}`;

function patchOf(changed) {
  const patch = {};
  for (const [{ path }, value] of changed) {
    const [key, inner] = path.split('.');
    patch[key] = inner ? { ...patch[key], [inner]: value } : value;
  }
  return patch;
}

const inputOf = spec => setting => setting.check
  ? html`<${Check} label=${setting.label} name=${setting.flag} defaultChecked=${valueOf(spec, setting) ?? setting.unset} />`
  : html`<${Field} label=${setting.label} name=${setting.flag} data-key=${setting.path} defaultValue=${valueOf(spec, setting) ?? ''}
    required=${setting.unset === undefined} ...${setting.input} />`;

export const edit = (guest, spec, title, settings) => operate({
  title: t.settingsOf(title, spec.name), forcible: true,
  text: ({ protection }) => protection === 'none' && spec.protection.level !== 'none' && summary.dropsReplica,
  fields: html`<div class="fields">${settings.map(inputOf(spec))}</div>`,
  command: values => [commandLine('vm set', [spec.name]), ...changedSettings(spec, settings, values).map(flagText), '--pending'].join(' '),
  work: (values, tell, signal, force) => orAtNextStart('PATCH', guest, patchOf(changedSettings(spec, settings, values)), { force }),
});

const labelLines = labels => Object.entries(labels ?? {}).map(label => label.join('='));

function changedLabels(spec, text = '') {
  const typed = new Map(text.split('\n').filter(line => line.trim()).map(line => line.match(/^([^=]*)=?(.*)/).slice(1).map(part => part.trim())));
  const before = new Map(Object.entries(spec.labels ?? {}));
  return Object.fromEntries([...before.keys(), ...typed.keys()].filter(key => before.get(key) !== typed.get(key)).map(key => [key, typed.get(key) ?? '']));
}

function describe(guest, spec) {
  const settings = [
    { flag: 'description', path: 'description', label: t.description, unset: '', input: { lines: 3 } },
    { flag: 'template', path: 'template', label: t.isTemplate, check: true },
    { flag: 'locked', path: 'locked', label: summary.isLocked, check: true },
  ];
  operate({
    title: t.changeNamed(spec.name),
    fields: html`<${Field} label=${t.labels} hint=${t.labelsHint} name="labels" lines="3" defaultValue=${labelLines(spec.labels).join('\n')} />
      ${settings.map(inputOf(spec))}`,
    command: values => [commandLine('vm set', [spec.name], { label: labelLines(changedLabels(spec, values.labels)) }),
      ...changedSettings(spec, settings, values).map(flagText)].join(' '),
    work: values => {
      if (values.labels.split('\n').some(line => line.trim() && !line.includes('='))) throw Object.assign(new Error(t.labelsHint), { field: 'labels' });
      const patch = { labels: changedLabels(spec, values.labels), ...patchOf(changedSettings(spec, settings, values)) };
      return call('PATCH', ofGuest(spec.uuid), patch, undefined, ifUnchanged(guest));
    },
  });
}

const rename = guest => operate({
  title: t.renameNamed(guest.name), verb: t.rename,
  fields: html`<${Field} label=${t.name} name="name" defaultValue=${guest.name} required />`,
  command: ({ name }) => commandLine('vm rename', [guest.name, name]),
  work: async ({ name }) => name === guest.name ? undefined : call('POST', ofGuest(guest.uuid, 'rename'), { name }, undefined, ifSame(guest)),
});

export function clone(guest) {
  const options = ({ ip, gateway, start }) => ({ ip: wordsOf(ip), gateway, start: Boolean(start) });
  operate({
    title: t.cloneNamed(guest.name), text: t.cloneText, verb: t.clone, forcible: true,
    fields: html`<${Field} label=${t.name} name="name" required />
      <${Field} label=${t.ipAddress} hint=${t.ipHint} name="ip" /><${Field} label=${t.gateway} hint=${t.cloneGatewayHint} name="gateway" />
      <${Check} label=${t.startAtOnce} name="start" />`,
    command: values => commandLine('vm clone', [guest.name, values.name || 'NEW'], options(values)),
    work: (values, tell, _, force) => detached(ofGuest(guest.uuid, 'clone'), { name: values.name, ...options(values), force }, tell, ifSame(guest)),
  });
}

// The cards show the present spec. Their forms begin with nextSpec, so that they can also withdraw a pending change.
export function Settings({ guest, spec, nextSpec, pair }) {
  const shown = setting => {
    const value = valueOf(spec, setting);
    return [setting.label, setting.check ? value && t.yes : setting.input?.options?.[value] ?? value];
  };
  const group = ([title, settings]) => html`<${Card} title=${title} actions=${[[t.change, () => edit(guest, nextSpec, title, settings)]]}>
    ${settings.some(setting => valueOf(spec, setting)) ? html`<${List} rows=${settings.map(shown)} />` : html`<p class="quiet">${t.none}</p>`}
  <//>`;
  const [machine, ...others] = Object.entries(groups(pair.hosts)).map(group);
  return html`
    <${Card} title=${t.general} actions=${[[t.rename, () => rename(guest)], [t.change, () => describe(guest, spec)]]}>
      <${List} rows=${[
        [t.name, spec.name], [t.description, spec.description], [t.labels, labelLines(spec.labels).join(', ')], [t.template, spec.template && t.yes],
      ]} />
    <//>
    ${machine}<${Disks} ...${{ guest, spec, nextSpec }} /><${BootOrder} ...${{ guest, spec, nextSpec }} /><${NICs} ...${{ guest, spec, nextSpec }} />
    <${Firewall} ...${{ guest, spec }} /><${Devices} ...${{ guest, nextSpec }} />${others}`;
}
