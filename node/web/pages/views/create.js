// The form for a new guest, next to the equivalent command.
import { html, shared, useEffect, useState } from '../lib/ui.js';
import { call, ifSame, ofGuest } from '../lib/api.js';
import { run } from '../lib/jobs.js';
import { onlyOne } from '../lib/nics.js';
import { acceptsGuests } from '../lib/pair.js';
import { usePoll } from '../lib/poll.js';
import { advisesForce } from '../lib/refusal.js';
import { go } from '../lib/route.js';
import { wishOf } from '../lib/spec.js';
import { Check, Code, Empty, Failure, Field, Refused, valuesOf } from '../parts/bits.js';
import { fetched, ImageField, importGuest, uploadImage } from '../parts/images.js';
import { choices, useList } from '../parts/operate.js';
import { refusalIn } from '../parts/refusal.js';
import { t } from '../words.js';
import { network } from '../words/network.js';

// The draft outlasts a look at another page. Like the command line, it begins without a network.
const blank = { name: '', os: 'linux', network: 'none', start: true };
const draft = shared(blank);

// preview returns what a node would make of the form. No guest has the UUID, so the preview is that of a new one.
const preview = (form, node, signal) =>
  call('POST', ofGuest(crypto.randomUUID(), 'preview'), wishOf({ ...form, name: form.name || 'new' }).spec, signal, { node });

// create returns the error that prevented the guest's creation, if any, for display in the form. Once that is gone, the job shows it.
export async function create(typed, isOpen) {
  const form = { ...typed };
  let made, refusal, node = form.host;
  await run({ title: t.createNamed(form.name), cancellable: true }, async (tell, signal) => {
    try {
      node ||= (await call('POST', '/v1/placement', wishOf(form).spec, signal)).node;
      for (const field of ['image', 'cdrom'].filter(one => form[one])) {
        form[field] = await fetched(form[field], tell, signal, node).catch(error => Promise.reject(Object.assign(error, { field })));
      }
      made = await call('POST', `/v1/vms?force=${Boolean(form.force)}`, wishOf(form).spec, signal, { node });
    } catch (error) {
      refusal = signal.aborted ? new Error(t.cancelled) : error;
      if (!isOpen()) throw refusal;
      tell({ hidden: true });
      return undefined;
    }
    draft.set(blank);
    go('guests', made.name);
    tell({ warnings: made.warnings });
    return form.start ? call('POST', ofGuest(made.uuid, 'start'), undefined, undefined, ifSame(made)) : undefined;
  });
  return refusal;
}

export function Create({ pair, may }) {
  const typed = draft.use();
  const set = (name, value) => draft.set({ ...draft.get(), [name]: value });
  useEffect(() => () => draft.set({ ...draft.get(), password: '', force: false }), []);
  const [attempt, setAttempt] = useState({});
  const usable = pair.hosts.filter(acceptsGuests).map(host => host.name);
  const hosts = pair.status.cluster?.grown ? { '': t.bestHost, ...choices(usable) } : choices(usable.length ? usable : [pair.self]);
  const host = [typed.host, '', pair.self, ...usable].find(name => Object.hasOwn(hosts, name)), node = host || pair.self;
  const bridges = useList('/v1/node/bridges', 0, node).value;
  const pools = choices(useList('/v1/pools', 0).value?.filter(pool => pool.node === node).map(pool => pool.name) ?? []);
  const defaults = usePoll(may('administer') && (signal => preview({ os: typed.os }, node, signal)), 0, [typed.os, node]);
  if (!may('administer')) return html`<${Empty}><h1>${t.administratorsOnly}</h1><//>`;
  const usual = defaults.error ? undefined : defaults.value?.spec;
  const networks = Object.fromEntries(Object.entries(t.networks).filter(([kind]) => kind !== 'bridge' || bridges?.length));
  const form = Object.fromEntries(Object.entries({ ...typed, host }).map(([word, value]) => [word, word === 'password' ? value : value.trim?.() ?? value]));
  if (!networks[form.network]) form.network = 'none';
  if (!bridges?.includes(form.bridge)) form.bridge = onlyOne(bridges);
  if (!pools[form.pool]) form.pool = '';
  const level = form.protection ?? usual?.protection.level;
  const bind = name => ({ name, value: typed[name] ?? '', onInput: event => set(name, event.target.value) });
  const tick = name => ({ name, checked: Boolean(typed[name]), onChange: event => set(name, event.target.checked) });
  const takeUpload = image => set(/\.iso$/i.test(image.name) ? 'cdrom' : 'image', image.name);
  const isBound = [form.image, form.cdrom, form.kernel].some(file => file?.startsWith('/')); // a guest is created where its files are
  const submit = async event => {
    event.preventDefault();
    setAttempt({ busy: true, offersForce: attempt.offersForce });
    const error = await create(form, () => event.target.isConnected);
    setAttempt({ error: error && refusalIn(event.target, error, valuesOf(event.target)), offersForce: form.force || (error && advisesForce(error)) });
  };
  return html`<div class="row">
      <h1 class="grow">${t.newGuest}</h1>
      <button onClick=${() => uploadImage(node, takeUpload)}>${t.uploadImage}</button><button onClick=${() => importGuest(node)}>${t.importGuest}</button>
    </div>
    <form class="beside wide" data-forcible onSubmit=${submit}><${Refused.Provider} value=${attempt.error}>
      <div class="stack">
        <section class="card fields">
          <h2>${t.machine}</h2>
          <${Field} label=${t.name} required ...${bind('name')} />
          <${Field} label=${t.host} options=${hosts} ...${bind('host')} value=${host} />
          <${Field} label=${t.system} options=${t.systems} ...${bind('os')} />
          <${Field} label=${t.firmware} options=${{ '': t.automatic, ...t.firmwares }} ...${bind('firmware')} />
          <${Field} label=${t.cpus} type="number" min="1" placeholder=${usual?.cpus} ...${bind('cpus')} />
          <${Field} label=${t.memory} hint=${t.sizeHint} placeholder=${usual?.memory} ...${bind('memory')} />
          <${ImageField} node=${node} label=${t.diskImage} hint=${t.imageHint(node)} ...${bind('image')} />
          <${Field} label=${t.diskSize} hint=${t.diskSizeHint} required=${Boolean(form.cdrom && !form.image)} ...${bind('size')} />
          <${ImageField} node=${node} label=${t.cdImage} hint=${t.cdHint} ...${bind('cdrom')} data-key="cdroms.image" />
          <${Field} label=${t.pool} options=${{ '': t.defaultPool, ...pools }} ...${bind('pool')} value=${form.pool} />
          <${Field} label=${t.display} hint=${t.displayHint} options=${{ '': t.automatic, ...t.displays }} ...${bind('display')} />
        </section>
        <section class="card fields">
          <h2>${t.network}</h2>
          <${Field} label=${t.connection} hint=${form.network === 'none' ? network.none : undefined} options=${networks}
            ...${bind('network')} value=${form.network} />
          <${Field} label=${t.bridge} required disabled=${form.network !== 'bridge'}
            options=${{ ...bridges?.length > 1 && { '': network.chooseBridge }, ...choices(bridges ?? []) }}
            hint=${bridges?.length === 0 ? t.noBridge(node) : undefined} ...${bind('bridge')} value=${form.bridge} />
          <${Field} label=${t.ipAddress} hint=${t.ipHint} disabled=${form.network !== 'bridge'} ...${bind('ip')} />
          <${Field} label=${t.vlan} type="number" min="1" max="4094" disabled=${form.network !== 'bridge'} ...${bind('vlan')} />
          <${Field} label=${t.gateway} disabled=${form.network !== 'bridge'} ...${bind('gateway')} />
          <${Field} label=${t.dns} disabled=${form.network !== 'bridge'} ...${bind('dns')} />
        </section>
        <section class="card fields" role="group" aria-labelledby="protection">
          <h2 id="protection">${t.protection}</h2>
          ${Object.entries(t.levels).map(([one, words]) => html`<label class="choice">
            <input type="radio" name="protection" value=${one} checked=${one === level} onChange=${() => set('protection', one)} />
            <strong>${words.name}</strong><small>${words.text}</small>
          </label>`)}
          <${Check} label=${t.durableAdvice} disabled=${level !== 'resume'} ...${tick('durable')} checked=${form.durable ?? true} />
        </section>
        <details class="card">
          <summary>${t.more}</summary>
          <div class="fields">
            <${Field} label=${t.firstUser} hint=${t.firstUserHint} ...${bind('user')} />
            <${Field} label=${t.sshKey} ...${bind('key')} data-key="cloud_init.ssh_keys" />
            <${Field} label=${t.password} type="password" autocomplete="new-password" ...${bind('password')} />
            <${Field} label=${t.kernel} hint=${t.fileOn(node)} ...${bind('kernel')} />
            <${Field} label=${t.initrd} ...${bind('initrd')} />
            <${Field} label=${t.kernelLine} ...${bind('append')} />
          </div>
        </details>
      </div>
      <section class="card stack sticky">
        <h2>${t.sameAsCommand}</h2>
        <${Code} text=${wishOf(form).command} />
        <${Check} label=${t.startAtOnce} ...${tick('start')} />
        ${attempt.offersForce && html`<${Check} label=${t.skipCheck} ...${tick('force')} />`}
        <${Failure} error=${attempt.error ? !attempt.error.field && attempt.error : defaults.error} />
        <button class="primary" disabled=${attempt.busy || !bridges}>${t.createOn(form.host || (isBound ? pair.self : t.theBestHost), form.start)}</button>
      </section>
    <//></form>`;
}
