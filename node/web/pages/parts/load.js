// Resource usage graphs for a guest and for the hosts.
import { html, useState } from '../lib/ui.js';
import { bytes, percent, rate, seconds } from '../lib/format.js';
import { loadOf } from '../lib/identity.js';
import { liveEvery, useHistory, useLive } from '../lib/load.js';
import { isProtected, isUp } from '../lib/pair.js';
import { Switch } from './bits.js';
import { frameOf, Graph, graphPoints, seriesOf } from './graph.js';
import { t } from '../words.js';

const ranges = [[1, t.hour], [24, t.day], [168, t.week]];

// liveFrame uses the agent's timestamps, because the browser's clock may be off by more than the graph's range.
function liveFrame(points) {
  const until = points.length ? Date.parse(points.at(-1).time) : Date.now();
  return { until, from: until - Math.max(30e3, points.length * liveEvery), step: 2 * liveEvery };
}

export function GuestLoad({ guest, pair }) {
  const [hours, setHours] = useState(isUp(guest) ? 0 : 24);
  const past = useHistory(hours, graphPoints), live = useLive(guest, !hours && isUp(guest), pair.self);
  const frame = hours ? frameOf(hours) : liveFrame(live);
  const of = (field, label, scale = 1) =>
    seriesOf(hours ? past : live, frame.from, label, point => loadOf(guest, point)?.[field] / scale);
  const inside = of('memory_used');
  return html`<div class="stack">
    <${Switch} label=${t.range} options=${[[0, t.live], ...ranges]} value=${hours} choose=${setHours} />
    <div class="graphs">
      <${Graph} title=${t.cpu} series=${[of('cpu', '', guest.cpus)]} format=${percent} least=${0.25} ...${frame} />
      <${Graph} title=${t.memoryOnHost} series=${[of('memory_bytes')]} format=${bytes} least=${2 ** 26} ...${frame} />
      <${Graph} title=${t.disks} series=${[of('read_bytes', t.read), of('written_bytes', t.written)]} format=${rate} least=${2 ** 14} ...${frame} />
      <${Graph} title=${t.network} series=${[of('received_bytes', t.received), of('sent_bytes', t.sent)]} format=${rate} least=${2 ** 10} ...${frame} />
      ${inside.points.length > 0 && html`<${Graph} title=${t.memoryInside} series=${[inside]} format=${percent} least=${1} ...${frame} />`}
      ${isProtected(guest) && html`<${Graph} title=${t.checkpointAge} series=${[of('checkpoint_age_seconds')]} format=${seconds} least=${1} ...${frame} />`}
    </div>
  </div>`;
}

export function HostLoad({ hosts }) {
  const [hours, setHours] = useState(1);
  const past = useHistory(hours, graphPoints), frame = frameOf(hours);
  const of = field => hosts.map(({ name }) => seriesOf(past, frame.from, name, point => point.hosts?.find(one => one.name === name)?.[field]));
  return html`<section class="stack">
    <div class="row"><h2 class="grow">${t.load}</h2><${Switch} label=${t.range} options=${ranges} value=${hours} choose=${setHours} /></div>
    <div class="graphs three">
      <${Graph} title=${t.cpu} series=${of('cpu')} format=${percent} least=${1} ...${frame} />
      <${Graph} title=${t.memory} series=${of('memory')} format=${percent} least=${1} ...${frame} />
      <${Graph} title=${t.sending} series=${of('sent_bytes')} format=${rate} least=${2 ** 14} ...${frame} />
    </div>
  </section>`;
}
