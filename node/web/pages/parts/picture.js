// The diagram of a pair has one column per host, one row per guest, and replication traffic in between.
// That of a larger cluster, or of many guests, has one card per host.
import { html } from '../lib/ui.js';
import { bytes, percent, seconds } from '../lib/format.js';
import { partnerOf } from '../lib/guests.js';
import { jobs } from '../lib/jobs.js';
import { coverOf, isProtected, toneOf } from '../lib/pair.js';
import { to } from '../lib/route.js';
import { Badge, Bar } from './bits.js';
import { Chips } from './chips.js';
import { Icon } from './icon.js';
import { t } from '../words.js';

const sides = ['left', 'right'];
export const fateTones = {
  'goes-on': 'good', resumes: 'good', migrates: 'good', startable: 'good', 'stays-stopped': 'idle', boots: 'warn', isolated: 'warn',
  halts: 'bad', pauses: 'bad', unreachable: 'bad', 'stays-down': 'bad',
};

// isCrowded reports whether a row for each guest would not fit a screen.
export const isCrowded = status => status.vms.length > 6;

function healthOf(member) {
  if (member.state === 'down') return { tone: 'idle', text: t.shutDown };
  if (!member.reachable) return { tone: 'bad', text: member.seen_seconds_ago ? t.silentFor(seconds(member.seen_seconds_ago)) : t.silent };
  return member.state === 'maintenance' ? { tone: 'warn', text: t.maintenance } : { tone: 'good', text: t.up };
}

const Plug = ({ name, pulled, pull }) => html`
  <button class="small" data-plug=${name} aria-pressed=${pulled === name} aria-label=${t.whatIfOf(name)} title=${t.whatIfOf(name)}
    onClick=${() => pull(pulled === name ? null : name)}>
    <${Icon} name="plug" />${t.whatIf}
  </button>`;

const Meter = ({ label, part, tone = part > 0.9 ? 'warn' : '' }) => html`
  <div class="meter ${tone}"><span>${label}</span><b>${part === undefined ? '–' : percent(part)}</b><${Bar} part=${part ?? 0} label=${label} /></div>`;

function Host({ host, side, self, load, alarms, plug }) {
  const health = healthOf(host), now = host.reachable ? load : undefined;
  const faults = Object.entries(t.hostFaults).filter(([kind]) => alarms.some(alarm => alarm.node === host.name && alarm.kind === kind));
  return html`<div class="host ${side}">
    <div class="row"><h3><${Icon} name="host" />${host.name}</h3><${Badge} tone=${health.tone}>${health.text}<//></div>
    <p class="quiet">${[host.addr, host.cpus && t.size(host.cpus, bytes(host.memory_bytes)), host.name === self && t.servesPage]
      .filter(Boolean).join(' · ')}</p>
    <div class="meters">
      <${Meter} label=${t.cpu} part=${now?.cpu} /><${Meter} label=${t.memory} part=${now?.memory} /><${Meter} label=${t.disk} part=${now?.disk} />
    </div>
    <div class="row">
      ${host.reachable && html`<${Plug} name=${host.name} ...${plug} />`}
      ${host.reachable && host.fits === false && html`<${Badge} tone="warn">${t.wouldNotFit}<//>`}
      ${faults.map(([, text]) => html`<${Badge} tone="bad">${text}<//>`)}
    </div>
  </div>`;
}

// Third shows the tiebreaker. The state of the peer's link to the witness is inferred from the peer's alarms.
function Third({ cluster, hosts, self, alarms, plug }) {
  const witness = cluster.witness, health = witness && healthOf(witness);
  const isCut = host => !host.reachable || alarms.some(alarm => alarm.node === host.name && alarm.kind === 'witness-lost');
  const wire = host => !witness ? 'idle' : host.name === self ? health.tone : isCut(host) ? 'bad' : 'good';
  return html`<div class="third">
    ${hosts.map((host, i) => html`<div class="wire ${sides[i]} ${wire(host)}"></div>`)}
    <div class="witness card ${witness && plug.pulled === witness.name ? 'pulled' : ''}">
      <h3><${Icon} name="witness" />
        ${witness ? t.witnessNamed(witness.name) : t.modes[cluster.mode] ?? cluster.mode} ${cluster.mode === 'bias' && cluster.bias}</h3>
      ${witness && html`<${Badge} tone=${health.tone}>${health.text}<//>`}
      ${witness?.reachable && html`<${Plug} name=${witness.name} ...${plug} />`}
    </div>
  </div>`;
}

function flowOf(guest, cover) {
  if (!cover.flows || cover.progress !== undefined) return '';
  return guest.checkpoint && guest.rpo_seconds !== null ? t.behind(seconds(guest.rpo_seconds), bytes(guest.checkpoint.bytes)) : t.diskWrites;
}

function Lane({ guest, row, hosts, move, outlook }) {
  const at = Math.max(0, hosts.findIndex(host => host.name === guest.owner)), cover = coverOf(guest);
  const place = { gridRow: row }, copied = hosts.length > 1 && (isProtected(guest) || move);
  const progress = move ? move.progress ?? 0 : guest.arriving?.progress ?? cover.progress;
  return html`
    <a class="tile ${sides[at]} ${toneOf(guest)}" style=${place} href=${to('guests', guest.name)} data-guest=${guest.name} data-host=${guest.owner}>
      <strong>${guest.name}</strong>
      <${Badge} tone=${toneOf(guest)}>${t.states[guest.state] ?? guest.state}<//>
      <small>${[t.size(guest.cpus, guest.memory), guest.addresses?.[0], !isProtected(guest) && t.notProtected].filter(Boolean).join(' · ')}</small>
    </a>
    ${copied && html`
      <div class="flow from-${sides[at]} ${move ? 'moves' : cover.tone} ${cover.flows || move ? 'flows' : ''}" style=${place}>
        <small>${progress === undefined ? flowOf(guest, cover) : percent(progress)}</small><div></div>
      </div>
      <div class="tile replica ${sides[1 - at]} ${move ? '' : cover.tone}" style=${place}>
        <span>${t.replicaOf(guest.name)}</span>
        <small>${move?.text ?? (guest.arriving ? t.memoryFollows : cover.text)}</small>
        ${progress !== undefined && html`<${Bar} part=${progress} label=${t.replicaOf(guest.name)} />`}
      </div>`}
    <${Fate} style=${{ gridRow: row + 1 }} partner=${hosts[1 - at]?.name} ...${{ guest, outlook }} />`;
}

const Fate = ({ guest, partner, outlook, style }) => outlook && html`
  <p class="fate note ${outlook.lost ? 'bad' : fateTones[outlook.fate]}" style=${style} data-fate=${outlook.fate}>
    <strong>${t.fates[outlook.fate]?.(guest.name, guest.redundancy?.partner ?? partner, outlook.seconds && seconds(outlook.seconds)) ?? outlook.fate}</strong> ${t.because(outlook.reason)}
  </p>`;

function Resident({ guest, move, outlook }) {
  const cover = coverOf(guest), partner = partnerOf(guest), progress = move ? move.progress ?? 0 : cover.progress;
  return html`
    <a class="tile ${toneOf(guest)}" href=${to('guests', guest.name)} data-guest=${guest.name} data-host=${guest.owner}>
      <strong>${guest.name}</strong>
      <${Badge} tone=${toneOf(guest)}>${t.states[guest.state] ?? guest.state}<//>
      <small class="size">${[t.size(guest.cpus, guest.memory), guest.addresses?.[0]].filter(Boolean).join(' · ')}</small>
      <small class="cover ${cover.tone}">${move?.text ?? (partner && isProtected(guest) ? t.replicaOn(partner, cover.text) : cover.text)}</small>
      ${progress !== undefined && html`<${Bar} part=${progress} label=${t.replicaOf(guest.name)} />`}
    </a>
    <${Fate} ...${{ guest, partner, outlook }} />`;
}

function HostCard({ host, status, self, alarms, load, moves, outlooks, plug }) {
  const replicas = status.vms.filter(guest => partnerOf(guest) === host.name).map(guest => guest.name);
  const guests = status.vms.filter(guest => guest.owner === host.name).sort((a, b) => !a.run - !b.run);
  const asChips = isCrowded(status) && !outlooks;
  const held = asChips ? t.replicaCount(replicas.length) : t.replicasHere(replicas);
  const notes = [replicas.length && held, status.cluster?.etcd?.members.includes(host.name) && t.etcdMember].filter(Boolean);
  return html`<div class="ground card ${host.reachable ? '' : 'silent'} ${plug.pulled === host.name ? 'pulled' : ''}">
    <${Host} side="" ...${{ host, self, load, alarms, plug }} />
    ${asChips ? html`<${Chips} guests=${guests} />` : guests.map(guest => html`<${Resident} key=${guest.uuid} guest=${guest}
      move=${moves.find(job => job.moves === guest.uuid)} outlook=${outlooks?.find(one => one.vm === guest.name)} />`)}
    <p class="quiet holds">${notes.join(' · ')}</p>
  </div>`;
}

function linkOf(hosts) {
  if (!hosts.every(host => host.reachable)) return { tone: 'bad', text: t.linkDown };
  const paths = hosts.flatMap(host => host.paths ?? []), up = paths.filter(path => path.up).length;
  return paths.length < 2 ? { tone: 'good', text: t.linkUp } : { tone: up < paths.length ? 'warn' : 'good', text: t.pathsUp(up, paths.length) };
}

export function Picture({ pair: { status, hosts, self, alarms }, loads, outlooks, plug }) {
  const moves = jobs.use().filter(job => job.moves && !job.over), paired = hosts.length > 1;
  if (hosts.length > 2 || isCrowded(status)) {
    const hasThird = hosts.length === 2 || status.cluster?.witness;
    return html`${hasThird && html`<div class="picture apart"><${Third} cluster=${status.cluster} hosts=${[]} ...${{ self, alarms, plug }} /></div>`}
    <div class="picture many ${isCrowded(status) ? 'dense' : ''}">${hosts.map(host => html`
      <${HostCard} key=${host.name} load=${loads?.find(load => load.name === host.name)}
        ...${{ host, status, self, alarms, moves, outlooks, plug }} />`)}</div>`;
  }
  const link = linkOf(hosts), rows = 2 * status.vms.length + 2;
  return html`<div class="picture ${paired ? '' : 'alone'}">
    ${paired && html`<${Third} cluster=${status.cluster} ...${{ hosts, self, alarms, plug }} />`}
    <div class="lanes" style=${{ gridTemplateRows: `repeat(${rows}, auto)` }}>
      ${hosts.map((host, i) => html`
        <div class="ground card ${sides[i]} ${host.reachable ? '' : 'silent'} ${plug.pulled === host.name ? 'pulled' : ''}"></div>
        <${Host} side=${sides[i]} load=${loads?.find(load => load.name === host.name)} ...${{ host, self, alarms, plug }} />`)}
      ${paired && html`<div class="flow link ${link.tone}"><small>${link.text}</small><div></div></div>`}
      ${status.vms.map((guest, i) => html`<${Lane} key=${guest.uuid} row=${2 * i + 2} ...${{ guest, hosts }}
        move=${moves.find(job => job.moves === guest.uuid)} outlook=${outlooks?.find(one => one.vm === guest.name)} />`)}
      <div class="foot" style=${{ gridRow: rows }}></div>
    </div>
  </div>`;
}
