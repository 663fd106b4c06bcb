// The backups of all guests, with their targets and schedules.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { commandLine, withoutEmpty } from '../lib/command.js';
import { bytes } from '../lib/format.js';
import { checkOutcome, protectionOfTarget } from '../lib/results.js';
import { to } from '../lib/route.js';
import { allOthers, backUp, BackupList, Freshness, ListWarnings, ofTarget, Schedules, useBackups } from '../parts/backups.js';
import { Badge, Check, Field } from '../parts/bits.js';
import { Card, detached, Item, operate } from '../parts/operate.js';
import { showSecret } from '../parts/secret.js';
import { OrphanedSnapshots } from '../parts/snapshots.js';
import { t } from '../words.js';
import { targets as targetWords } from '../words/results.js';

const addTarget = () => operate({
  title: t.addTarget, verb: t.add, forcible: true, cancellable: true, job: { ifCancelled: targetWords.keyMayBeUnseen },
  fields: html`<${Field} label=${t.name} name="name" required /><${Field} label=${t.location} hint=${t.targetURLHint} name="url" required />
    <${Field} label=${t.encryptionKey} hint=${t.keyHint} name="key" data-flag="key-file" type="password" autocomplete="new-password" />
    <${Field} label=${targetWords.limitField} name="limit" type="number" min="1" />
    <details><summary>${t.bucket}</summary><div class="stack">
      <${Field} label=${t.accessKey} name="access_key" data-flag="credentials" />
      <${Field} label=${t.secretKey} name="secret_key" type="password" autocomplete="new-password" />
      <${Field} label=${t.region} name="region" />
      <${Field} label=${targetWords.lockField} hint=${targetWords.lockHint} name="lock" type="number" min="1" />
    </div></details>`,
  command: ({ name, url, key, region, limit, lock, access_key: accessKey }) => commandLine('backup target add', [name || 'NAME', url || 'URL'], {
    'key-file': key && 'FILE', credentials: accessKey && 'FILE', region, limit: limit && `${limit}G`, lock: lock && `${lock}d`,
  }),
  work: async ({ limit, lock, ...values }, tell, signal, force) => {
    const options = withoutEmpty({ ...values, limit_bytes: limit * 2 ** 30, lock_seconds: lock * 86400, if_absent: true });
    const target = await call('POST', `/v1/backup/places?force=${force}`, options, signal);
    if (target.key) showSecret({ title: t.encryptionKey, text: t.keyShownOnce, secret: target.key });
    return { text: !target.new && targetWords.has(target.backups), warnings: target.warnings };
  },
});

const check = ({ name }) => operate({
  title: t.checkNamed(name), verb: t.check,
  fields: html`<${Check} label=${t.readData} name="read" data-flag="read-data" />
    <${Check} label=${targetWords.acceptLoss} name="loss" data-flag="accept-loss" />`,
  command: ({ read, loss }) => commandLine('backup check', [name], { 'read-data': Boolean(read), 'accept-loss': Boolean(loss) }),
  work: async ({ read, loss }, tell) => {
    const last = await detached(ofTarget(name, 'check'), { read_data: Boolean(read), accept_loss: Boolean(loss) }, tell);
    return checkOutcome(last.check);
  },
});

export const removeTarget = ({ name, url }) => operate({
  title: t.removeNamed(name), text: `${url} · ${t.removeTargetText}`, verb: t.remove, danger: true,
  command: () => commandLine('backup target rm', [name]),
  work: () => call('DELETE', `${ofTarget(name)}?if_url=${encodeURIComponent(url)}`),
});

export function Backups({ pair, may }) {
  const { vms } = pair.status, { list, listError, targets, targetsError: error, targetNames, mayBackUp } = useBackups(pair, may);
  const orphans = list?.backups?.filter(backup => !vms.some(guest => guest.uuid === backup.uuid));
  return html`<h1>${t.backups}</h1>
    <${Card} title=${t.guests} error=${listError} empty=${!vms.length && t.noGuests}>
      ${!targets && html`<${ListWarnings} list=${list} />`}
      ${vms.map(guest => html`<${Item} name=${guest.name} href=${to('guests', guest.name, 'backups')}
        details=${[guest.backup?.waiting && t.waitingFor(guest.backup.waiting.join(', '))]}
        actions=${[mayBackUp && [t.backUp, () => backUp(guest, targetNames)]]}><${Freshness} guest=${guest} /><//>`)}
    <//>
    ${may('administer') && html`<div class="halves">
      <${Card} title=${t.targets} error=${error} empty=${targets?.length === 0 && t.targetsText} actions=${[[t.addTarget, addTarget]]}>
        ${targets?.map(target => html`<${Item} name=${target.name} actions=${[[t.check, () => check(target)], [t.remove, () => removeTarget(target)]]}
          details=${[
            target.url, target.reason ?? [t.backupCount(target.backups), target.left_bytes !== undefined && t.free(bytes(target.left_bytes))],
            protectionOfTarget(target), ...target.warnings ?? [],
          ]}>
          <${Badge} tone=${target.reason ? 'bad' : target.read_only ? 'warn' : 'good'}>
            ${target.reason ? t.silent : target.read_only ? t.readOnly : t.available}<//>
        <//>`)}
      <//>
      ${targets && html`<${Schedules} targets=${targets} guests=${[allOthers, ...vms]} />`}
    </div>`}
    ${orphans?.length > 0 && html`<${Card} title=${t.orphans}><${BackupList} backups=${orphans} guests=${vms} may=${may} /><//>`}
    <${OrphanedSnapshots} guests=${vms} may=${may} />`;
}
