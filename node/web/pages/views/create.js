// The form for a new guest, next to the equivalent command.
import { html, useState } from '../lib/ui.js';
import { call, ofGuest, stream } from '../lib/api.js';
import { run } from '../lib/jobs.js';
import { go } from '../lib/route.js';
import { wishOf } from '../lib/spec.js';
import { Check, Code, Empty, Failure, Field } from '../parts/bits.js';
import { t } from '../words.js';

const sizes = { linux: { cpus: '1', memory: '1G', size: '10G' }, windows: { cpus: '2', memory: '4G', size: '64G' } };
const usual = { name: '', os: 'linux', ...sizes.linux, network: 'bridge', bridge: 'br0', screen: true, start: true };

// fetched downloads an image URL, as the CLI does, and returns the local path. A path is returned unchanged.
async function fetched(url, tell, signal) {
  if (!/^https?:\/\//.test(url)) return url;
  const last = await stream('POST', '/v1/images', { url }, signal, now => tell({ text: t.fetching, progress: now.total_bytes ? now.done_bytes / now.total_bytes : undefined }));
  if (!last?.image) throw new Error(t.brokenOff);
  return last.image.path;
}

// create returns the error that prevented the guest's creation, if any, for display in the form.
async function create(form) {
  const { spec } = wishOf(form);
  let made, refusal;
  await run({ title: t.createNamed(form.name), cancellable: true }, async (tell, signal) => {
    try {
      for (const drive of [...spec.disks ?? [], ...spec.cdroms ?? []].filter(one => one.image)) drive.image = await fetched(drive.image, tell, signal);
      made = await call('POST', '/v1/vms', spec, signal);
    } catch (error) {
      refusal = error;
      tell({ hidden: true });
      return undefined;
    }
    go('guests', made.name);
    const started = form.start ? await call('POST', ofGuest(made.name, 'start')) : {};
    return { warnings: [...new Set([...made.warnings ?? [], ...started.warnings ?? []])] };
  });
  return refusal;
}

export function Create({ pair, may }) {
  const [typed, setTyped] = useState({ ...usual, protection: pair.peer ? 'resume' : 'none' });
  const [attempt, setAttempt] = useState({});
  if (!may('administer')) return html`<${Empty}><h1>${t.administratorsOnly}</h1><//>`;
  const form = Object.fromEntries(Object.entries(typed).map(([word, value]) => [word, value.trim?.() ?? value]));
  const set = (name, value) => setTyped(was => ({ ...was, ...name === 'os' && sizes[value], [name]: value }));
  const bind = name => ({ name, value: typed[name] ?? '', onInput: event => set(name, event.target.value) });
  const tick = name => ({ name, checked: typed[name], onChange: event => set(name, event.target.checked) });
  const submit = async event => {
    event.preventDefault();
    setAttempt({ busy: true });
    setAttempt({ error: await create(form) });
  };
  return html`<h1>${t.newGuest}</h1>
    <form class="beside wide" onSubmit=${submit}>
      <div class="stack">
        <section class="card fields">
          <h2>${t.machine}</h2>
          <${Field} label=${t.name} required ...${bind('name')} />
          <${Field} label=${t.system} options=${t.systems} ...${bind('os')} />
          <${Field} label=${t.cpus} type="number" min="1" required ...${bind('cpus')} />
          <${Field} label=${t.memory} hint=${t.sizeHint} required ...${bind('memory')} />
          <${Field} label=${t.diskImage} hint=${t.imageHint(pair.self)} ...${bind('image')} />
          <${Field} label=${t.diskSize} hint=${t.diskSizeHint} ...${bind('size')} />
          <${Field} label=${t.network} options=${t.networks} ...${bind('network')} />
          <${Field} label=${t.bridge} required disabled=${form.network !== 'bridge'} ...${bind('bridge')} />
          <${Field} label=${t.cdImage} hint=${t.cdHint} ...${bind('cdrom')} />
        </section>
        <section class="card fields" role="radiogroup" aria-labelledby="protection">
          <h2 id="protection">${t.protection}</h2>
          ${Object.entries(t.levels).map(([level, words]) => html`<label class="choice">
            <input type="radio" name="protection" value=${level} checked=${form.protection === level} onChange=${() => set('protection', level)} />
            <strong>${words.name}</strong><small>${words.text}</small>
          </label>`)}
        </section>
        <details class="card">
          <summary>${t.more}</summary>
          <div class="fields">
            <${Field} label=${t.firstUser} hint=${t.firstUserHint} ...${bind('user')} />
            <${Field} label=${t.sshKey} ...${bind('key')} />
            <${Field} label=${t.kernel} hint=${t.fileOn(pair.self)} ...${bind('kernel')} />
            <${Field} label=${t.initrd} ...${bind('initrd')} />
            <${Field} label=${t.kernelLine} ...${bind('append')} />
          </div>
        </details>
      </div>
      <section class="card stack sticky">
        <h2>${t.sameAsCommand}</h2>
        <${Code} text=${wishOf(form).command} />
        <${Check} label=${t.withScreen} ...${tick('screen')} />
        <${Check} label=${t.startAtOnce} ...${tick('start')} />
        <${Failure} error=${attempt.error} />
        <button class="primary" disabled=${attempt.busy}>${t.createOn(pair.self)}</button>
      </section>
    </form>`;
}
