// Lists of backups, and the forms that run, test, restore and schedule them.
import { html, useState } from '../lib/ui.js';
import { call, ifAbsent, ifSame, ofGuest } from '../lib/api.js';
import { commandLine, withoutEmpty } from '../lib/command.js';
import { useBackupNews } from '../lib/events.js';
import { bytes, moment, seconds, zonedMoment } from '../lib/format.js';
import { backupOutcome, contentsOf, planOutcome, restoreEffect, restoreOutcome, trialOutcome, verification } from '../lib/results.js';
import { to } from '../lib/route.js';
import { attachAction } from './attach.js';
import { Badge, Check, Field } from './bits.js';
import { Card, choices, currentGuests, detached, explainRefusal, Item, operate, useList } from './operate.js';
import { t } from '../words.js';
import { instant as instantWords } from '../words/guest.js';
import { stored, targets as targetWords } from '../words/results.js';

export const ofTarget = (name, ...more) => ['/v1/backup/places', encodeURIComponent(name), ...more].join('/');
const ofBackups = (uuid, action) => `/v1/backup/backups/${encodeURIComponent(uuid)}/${encodeURIComponent(action)}`;

// TargetField fetches the names if the page lacked them. While a target that hangs delays that, the user can type one.
// Like the command line, it does not choose among several.
function TargetField({ names: known, chosen }) {
  const fetched = useList(!known && '/v1/backup/backups', 0).value?.places, names = known ?? fetched;
  const options = names && { ...names.length > 1 && !names.includes(chosen) && { '': targetWords.choose }, ...choices(names) };
  return html`<${Field} label=${t.target} name="place" data-flag="to" defaultValue=${chosen ?? ''}
    ...${options ? { options, required: true } : { hint: t.targetHint }} />`;
}

const captureFields = plan => html`<${Check} label=${t.withMemory} name="memory" defaultChecked=${!plan?.no_memory} />
  <${Check} label=${t.quiesce} name="quiesce" defaultChecked=${plan?.quiesce !== false} />`;
// A ticked box means the default, which tolerates a guest without an agent, unless the plan has made a choice before.
const quiesceChoice = (isTicked, plan) => (isTicked && plan?.quiesce === undefined ? undefined : Boolean(isTicked));
const captureOptions = ({ memory, quiesce }, plan) => ({ no_memory: !memory, quiesce: quiesceChoice(quiesce, plan) });
const captureFlags = ({ place, memory, quiesce }) => ({ to: place, 'no-memory': !memory, 'quiesce=false': !quiesce });

export const backUp = (guest, targetNames) => guest.refusals?.capture ? explainRefusal(guest, 'capture', t.backUp) : operate({
  title: t.backUpNamed(guest.name), verb: t.backUp,
  fields: html`<${TargetField} names=${targetNames} chosen=${guest.backup?.place} /><${Field} label=${t.description} name="description" />${captureFields()}`,
  command: values => commandLine('backup run', [guest.name], { ...captureFlags(values), description: values.description }),
  work: async (values, tell) => {
    const options = { place: values.place, description: values.description, ...captureOptions(values) };
    return backupOutcome(await detached(ofGuest(guest.uuid, 'backup'), options, tell, ifSame(guest)));
  },
});

const periods = Object.keys(t.keep);

function planInForce(targets, { place, vm }) {
  const plans = targets.find(target => target.name === place)?.plans ?? [];
  return plans.find(one => one.vm === vm) ?? plans.find(one => !one.vm);
}

// The agent refuses a form that was filled from an outdated plan, whose retention could delete backups.
const settingsOf = plan => ({ schedule: plan?.schedule, keep: plan?.keep, no_memory: plan?.no_memory, quiesce: plan?.quiesce });

// The API replaces a plan whole, so the fields that the user has not touched follow the plan of the chosen guest.
function ScheduleFields({ targets, guestNames }) {
  const [chosen, setChosen] = useState({ place: targets[0].name, vm: guestNames[0] });
  const choose = ({ target: { form } }) => setChosen({ place: form.elements.place.value, vm: form.elements.vm.value });
  const plan = planInForce(targets, chosen) ?? { schedule: 'daily', keep: {} };
  return html`<div class="fields" onInput=${choose}>
      <${TargetField} names=${targets.map(target => target.name)} chosen=${targets[0].name} />
      <${Field} label=${t.guest} name="vm" options=${Object.fromEntries(guestNames.map(name => [name, name || t.allOthers]))} />
    </div>
    <${Field} label=${t.schedule} hint=${`${t.scheduleHint}. ${targetWords.zoneHint}`} name="schedule" defaultValue=${plan.schedule} required />
    <div class="fields three">${periods.map(period => html`
      <${Field} label=${t.keep[period]} name=${period} type="number" min="-1" defaultValue=${plan.keep[period] ?? ''} />`)}</div>
    <small>${targetWords.keepHint}</small>
    ${captureFields(plan)}`;
}

// schedule adds or edits the schedule of one of the guests. The guest without a name stands for all others.
export function schedule(targets, guests, isNew) {
  const keep = (values, prefix) => withoutEmpty(Object.fromEntries(periods.map(period => [prefix + period, Number(values[period])])));
  // The command keeps what it does not name, so it must name what the form clears.
  const cleared = values => {
    const before = planInForce(targets, values);
    return withoutEmpty({
      ...Object.fromEntries(periods.map(period => [`keep-${period}`, before?.keep[period] && !Number(values[period]) && '0'])),
      'no-memory=false': Boolean(before?.no_memory && values.memory), quiesce: Boolean(before?.quiesce === false && values.quiesce),
    });
  };
  operate({
    title: isNew ? t.addSchedule : t.editSchedule,
    fields: html`<${ScheduleFields} targets=${targets} guestNames=${guests.map(guest => guest.name)} />`,
    command: values => commandLine('backup run', values.vm ? [values.vm] : [], {
      ...captureFlags(values), schedule: values.schedule, ...keep(values, 'keep-'), ...cleared(values),
    }),
    work: async values => {
      const before = planInForce(targets, values);
      return planOutcome(await call('PUT', ofTarget(values.place, 'plan'), {
        vm: guests.find(guest => guest.name === values.vm).uuid, schedule: values.schedule, keep: keep(values, ''), if_absent: isNew,
        if_unchanged: settingsOf(before), ...captureOptions(values, before),
      }));
    },
  });
}

export const allOthers = { name: '', uuid: '' };

const nameOfPlan = (target, plan) => t.toTarget(plan.removed_vm ? targetWords.ofRemoved(plan.removed_vm) : plan.vm || t.allOthers, target.name);

// The plan of a removed guest has its UUID.
const unschedule = (target, plan, guest) => operate({
  title: t.removeSchedule, text: `${nameOfPlan(target, plan)}: ${plan.schedule}`, verb: t.remove, danger: true,
  command: () => commandLine('backup run', plan.vm ? [plan.vm] : [], { to: target.name, schedule: 'off' }),
  work: async () => planOutcome(await call('PUT', ofTarget(target.name, 'plan'), { vm: guest?.uuid ?? plan.vm, off: true, if_unchanged: settingsOf(plan) })),
});

function Plan({ target, plan, guest }) {
  const next = guest && target.next_runs?.[plan.schedule]?.[0];
  return html`<${Item} name=${nameOfPlan(target, plan)}
    details=${[
      [plan.schedule, next && targetWords.nextRun(zonedMoment(next))],
      [...periods.map(period => plan.keep[period] && `${t.keep[period]}: ${plan.keep[period]}`), plan.no_memory && t.disksOnly,
        plan.quiesce === false && targetWords.notQuiesced],
    ]}
    actions=${[guest && [t.change, () => schedule([target], [guest], false)], [t.remove, () => unschedule(target, plan, guest)]]} />`;
}

// Schedules lists the schedules that apply to the guests. If those include allOthers, it lists all schedules.
export function Schedules({ targets, guests }) {
  const guestOf = plan => [allOthers, ...guests].find(guest => guest.name === plan.vm);
  const plans = targets.flatMap(target => (target.plans ?? []).map(plan => ({ target, plan, guest: guestOf(plan) })))
    .filter(({ guest }) => guest || guests.includes(allOthers));
  const lacks = (target, guest) => !target.read_only && !target.plans?.some(plan => plan.vm === guest.name);
  const openTargets = targets.filter(target => guests.some(guest => lacks(target, guest)));
  const openGuests = [...new Set(openTargets.flatMap(target => guests.filter(guest => lacks(target, guest))))];
  return html`<${Card} title=${t.schedules} empty=${!plans.length && (targets.length ? t.noSchedules : t.noTargets)}
    actions=${[openTargets.length > 0 && [t.addSchedule, () => schedule(openTargets, openGuests, true)]]}>
    ${plans.map(one => html`<${Plan} ...${one} />`)}
  <//>`;
}

// restore reverts a guest, or recreates it if it is absent.
export function restore(name, { uuid, id, place, time, memory }, guest) {
  const exists = Boolean(guest), refusal = guest?.refusals?.restore;
  const optionsOf = ({ keep, boot, start, instant, loss }) => ({
    discard_current: exists && !keep, no_memory: Boolean(boot), start: Boolean(start), instant: Boolean(instant), accept_loss: Boolean(loss),
  });
  operate({
    title: t.restoreNamed(name), verb: t.restore, danger: exists, forcible: true,
    text: ({ as, boot, start }) => {
      if (as || refusal) return stored.asNewGuest(moment(time));
      if (!exists) return t.recreateText(moment(time));
      return `${t.restoreBackupText(moment(time))} ${stored.revertsHardware} ${restoreEffect(guest, memory && !boot, start)}`;
    },
    fields: html`<${Field} label=${t.restoreAs} name="as" required=${Boolean(refusal)}
        hint=${refusal ? stored.onlyAsNew(name, refusal) : t.restoreAsHint} />
      ${exists && html`<${Check} label=${t.keepCurrent} name="keep" defaultChecked />`}
      ${memory && html`<${Check} label=${t.bootInstead} name="boot" data-flag="no-memory" />`}
      <${Check} label=${t.startAfter} name="start" />
      <${Check} label=${exists ? instantWords.optionAsNew : instantWords.option} name="instant" />
      <${Check} label=${stored.acceptLoss} name="loss" data-flag="accept-loss" />`,
    command: values => commandLine('backup restore', [name], {
      id, from: place, as: values.as, ...Object.fromEntries(Object.entries(optionsOf(values)).map(([key, value]) => [key.replace('_', '-'), value])),
    }),
    work: async ({ as, ...values }, tell, _, force) => {
      const options = { id, place, as, ...optionsOf(values), force };
      const last = as ? await detached(ofBackups(uuid, 'clone'), options, tell)
        : await detached(ofGuest(uuid, 'restore-backup'), options, tell, exists ? ifSame(guest) : ifAbsent);
      const guests = await currentGuests().catch(() => []); // the restore has succeeded nevertheless
      return restoreOutcome(last, guests.find(one => as ? one.name === as : one.uuid === uuid));
    },
  });
}

const test = (name, { uuid, id, place }) => operate({
  title: t.testNamed(name), text: t.testText, verb: t.test,
  fields: html`<${Field} label=${t.testConsole} name="prompt" data-flag="console" placeholder="login:" />`,
  command: ({ prompt }) => commandLine('backup test', [name], { id, from: place, console: prompt }),
  work: async ({ prompt }, tell) => trialOutcome(await detached(ofBackups(uuid, 'test'), { id, place, console: prompt }, tell)),
});

const remove = (name, { uuid, id, place, time }) => operate({
  title: t.removeBackup(name, moment(time)), text: t.cannotUndo, verb: t.remove, danger: true,
  fields: html`<${Check} label=${t.evenIfLast} name="force" />`,
  command: ({ force }) => commandLine('backup rm', [name, id], { from: place, force: Boolean(force) }),
  work: ({ force }) => call('DELETE', `${ofBackups(uuid, id)}?place=${encodeURIComponent(place)}&force=${Boolean(force)}`),
});

const staleAfter = 8 * 86400;

// Freshness shows the age of a guest's last backup, and the result of its last restore test.
export function Freshness({ guest: { backup } }) {
  const unscheduled = backup?.unscheduled && html`<${Badge} tone="warn">${t.unscheduled}<//>`;
  if (!backup?.time) return html`<${Badge} tone="warn">${t.neverBackedUp}<//>${unscheduled}`;
  const { tone, text } = verification(backup);
  return html`<${Badge} tone=${backup.age_seconds > staleAfter ? 'warn' : 'good'}>${t.backedUp(seconds(Math.max(1, backup.age_seconds)), backup.place)}<//>
    <${Badge} tone=${tone}>${text}<//>${unscheduled}`;
}

export const CopyAge = ({ copy: { state, age_seconds: age } }) => html`<${Badge} tone=${{ replicating: 'good', late: 'bad' }[state] ?? 'idle'}>
  ${age === undefined || state === 'taking-over' || state === 'ended' ? t.copyStates[state] : t.copyAge(seconds(Math.max(1, age)))}<//>`;

// Copies shows the age of the guests' copies at other sites, and of those that this site receives.
export const Copies = ({ copies }) => copies?.length > 0 && html`<${Card} title=${t.otherSites}>
  ${copies.map(copy => html`
    <${Item} name=${(copy.here ? t.copyAt : t.copyFrom)(copy.vm, copy.site)} href=${to('backups', 'sites')}
      details=${[copy.rpo_seconds > 0 && t.copyRPO(seconds(copy.rpo_seconds)), copy.problem, copy.obstacle]}>
      <${CopyAge} copy=${copy} />
    <//>`)}
<//>`;

const pageSize = 20;

export const ListWarnings = ({ list }) => [...Object.entries(list?.away ?? {}).map(away => away.join(': ')), ...list?.warnings ?? []]
  .map(text => html`<p class="note warn">${text}</p>`);

// BackupList shows the newest backups first. guest is absent for the backups of removed guests.
export function BackupList({ backups, guest, guests, may }) {
  const [shown, setShown] = useState(pageSize);
  return html`
    ${backups?.toSorted((a, b) => Date.parse(b.time) - Date.parse(a.time)).slice(0, shown).map(backup => {
      const name = guest?.name ?? backup.vm;
      return html`<${Item} name=${guest ? moment(backup.time) : `${name}, ${moment(backup.time)}`}
        details=${[backup.description, [backup.id.slice(0, 8), backup.place, contentsOf(backup), bytes(backup.bytes), backup.foreign && backup.origin]]}
        actions=${[
          may('administer') && [t.restore, () => restore(name, backup, guest)], may('operate') && [t.test, () => test(name, backup)],
          may('administer') && attachAction(`${name}, ${moment(backup.time)}`, backup, guests), may('administer') && [t.remove, () => remove(name, backup)],
        ]} />`;
    })}
    ${backups?.length > shown && html`<button onClick=${() => setShown(shown + pageSize)}>${t.olderBackups}</button>`}`;
}

// Every poll lists a repository, which costs S3 requests, so backups are polled rarely, and when an event tells of a change.
const pollEvery = 300000;

// useBackups returns the list of backups and, for an admin, the targets. Every role learns the names of those that take backups.
export function useBackups(pair, may, query = '') {
  const news = useBackupNews(pair);
  const backups = useList(`/v1/backup/backups${query}`, pollEvery, undefined, news);
  const targets = useList(may('administer') && '/v1/backup/places', pollEvery, undefined, news);
  const hasNoTarget = targets.value ? targets.value.length === 0 : backups.error?.code === 'not_found';
  return {
    list: backups.error ? undefined : backups.value, listError: !hasNoTarget && backups.error, targets: targets.value, targetsError: targets.error, hasNoTarget,
    targetNames: backups.value?.places, mayBackUp: may('operate') && !hasNoTarget && (!backups.value || Boolean(backups.value.places)),
  };
}

export function GuestBackups({ guest, pair, may }) {
  const { list, listError, targets, targetNames, hasNoTarget, mayBackUp } = useBackups(pair, may, `?vm=${guest.uuid}`);
  return html`<${Card} title=${t.backups} error=${listError}
    empty=${hasNoTarget && (may('administer') ? html`<a href=${to('backups')}>${t.addTarget}</a>` : t.askForTarget)}
    actions=${[mayBackUp && [t.backUp, () => backUp(guest, targetNames)]]}>
      <div class="row"><${Freshness} guest=${guest} /></div>
      ${guest.backup?.waiting && html`<p class="quiet">${t.waitingFor(guest.backup.waiting.join(', '))}</p>`}
      <${ListWarnings} list=${list} />
      <${BackupList} backups=${list?.backups} guests=${pair.status.vms} ...${{ guest, may }} />
    <//>
    <${Copies} copies=${guest.dr && [guest.dr]} />
    ${targets && html`<${Schedules} targets=${targets} guests=${[guest]} />`}`;
}
