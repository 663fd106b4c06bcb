// The buttons that start, stop, migrate and remove a guest.
import { html } from '../lib/ui.js';
import { call, ifSame, ofGuest } from '../lib/api.js';
import { commandLine, withoutEmpty } from '../lib/command.js';
import { seconds, sentence } from '../lib/format.js';
import { carryOut, jobs, namedCall, run } from '../lib/jobs.js';
import { acceptsGuests } from '../lib/pair.js';
import { powerVerbs, warningOf } from '../lib/power.js';
import { migrationOutcome, removalOutcome } from '../lib/results.js';
import { go } from '../lib/route.js';
import { Field } from './bits.js';
import { Icon } from './icon.js';
import { explainRefusal, operate } from './operate.js';
import { clone } from './settings.js';
import { t } from '../words.js';

export function act(guest, verb) {
  const title = t.acts[verb](guest.name), text = warningOf(verb, [guest]);
  const send = routing => call('POST', ofGuest(guest.uuid, verb), undefined, undefined, { ...routing, ...ifSame(guest) });
  const key = `${verb} ${guest.uuid}`;
  if (jobs.get().some(job => job.key === key && !job.over)) return undefined; // a double click
  if (!text) return run({ title, key }, () => send());
  const isGentle = ['stop', 'reboot'].includes(verb);
  return operate({
    title, text, verb: t.verbs[verb], danger: !isGentle && verb !== 'start',
    command: () => commandLine(`vm ${verb}`, [guest.name]),
    work: (_, tell) => {
      if (!isGentle) return send();
      tell({ detached: true }); // the guest may take minutes
      return namedCall(tell.allowCancel(), undefined, send);
    },
  });
}

// partOf returns the overall progress of a migration: disks first, then memory, then the switchover.
function partOf(move) {
  if (['pre-migration', 'reservation'].includes(move.phase)) return 0.03;
  return move.phase === 'pre-copy' ? 0.05 + 0.45 * move.progress + 0.4 * move.memory_progress : 0.95;
}

// migrate asks for the destination unless the guest can only go to peer.
function migrate(guest, peer, destinations) {
  const options = { '': t.bestHost, ...Object.fromEntries(destinations.map(({ name }) => [name, name])) };
  const optionsOf = values => withoutEmpty({ to: peer || values.to });
  operate({
    title: peer ? t.moveGuest(guest.name, peer) : t.moveAnywhere(guest.name), text: t.moveText, verb: t.move,
    forcible: true, cancellable: true, job: { moves: guest.uuid, progress: 0 },
    fields: !peer && html`<${Field} label=${t.destination} hint=${t.destinationHint} name="to" options=${options} />`,
    command: values => commandLine('migrate', [guest.name], optionsOf(values)),
    work: async (values, tell, signal, force) => {
      const last = await carryOut(ofGuest(guest.uuid, 'migrate'), { ...optionsOf(values), force }, signal, move => tell({
        detached: true, progress: partOf(move), warnings: move.warnings,
        text: (t.phases[move.phase] ?? move.phase) + (move.remaining_seconds ? t.left(seconds(move.remaining_seconds)) : ''),
      }), ifSame(guest));
      return migrationOutcome(last);
    },
  });
}

const remove = guest => operate({
  title: t.removeNamed(guest.name), text: t.removeGuestText, verb: t.remove, danger: true,
  fields: html`<${Field} label=${t.typeName} name="name" pattern=${guest.name.replaceAll('.', '\\.')} required />`,
  command: () => commandLine('vm rm', [guest.name]),
  work: async () => {
    const removal = await call('DELETE', ofGuest(guest.uuid), undefined, undefined, ifSame(guest));
    go();
    return removalOutcome(removal);
  },
});

// Refusal stands in for the button of an action that the agent would refuse, and gives the reason.
function Refusal({ guest, action, label }) {
  const reason = guest.refusals?.[action];
  const explain = () => explainRefusal(guest, action, label);
  return reason && html`<button aria-disabled="true" title=${sentence(reason)} onClick=${explain}>${label}</button>`;
}

export function Power({ guest, pair, may }) {
  const others = pair.hosts.filter(host => host.name !== guest.owner), destinations = others.filter(acceptsGuests);
  const peer = pair.hosts.length === 2 && others[0].name;
  const moving = jobs.use().some(job => job.moves === guest.uuid && !job.over);
  const allows = action => guest.actions?.includes(action);
  const button = ({ verb, icon, kind }) =>
    html`<button key=${verb} class=${kind} onClick=${() => act(guest, verb)}>${icon && html`<${Icon} name=${icon} />`}${t.verbs[verb]}</button>`;
  if (!may('operate')) return null;
  return html`<div class="row">
    <${Refusal} guest=${guest} action="start" label=${t.verbs.start} />
    ${powerVerbs(guest).map(button)}
    ${allows('migrate') && html`<button disabled=${moving} onClick=${() => migrate(guest, peer, destinations)}>
      <${Icon} name="move" />${peer ? t.moveTo(peer) : t.move}</button>`}
    ${others.length > 0 && html`<${Refusal} guest=${guest} action="migrate" label=${t.move} />`}
    ${allows('clone') && may('administer') && html`<button onClick=${() => clone(guest)}><${Icon} name="copy" />${t.clone}</button>`}
    ${allows('remove') && may('administer') && html`<button onClick=${() => remove(guest)}>${t.remove}</button>`}
    ${may('administer') && html`<${Refusal} guest=${guest} action="remove" label=${t.remove} />`}
  </div>`;
}
