// The operations on all hosts, whoever has started them.
import { html } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { moment, sentence } from '../lib/format.js';
import { Bar } from '../parts/bits.js';
import { FinishedJobs } from '../parts/history.js';
import { Card, Item, operate, useList } from '../parts/operate.js';
import { t } from '../words.js';

const cancel = ({ id, operation }) => operate({
  title: t.cancelJob, text: sentence(operation), verb: t.cancelJob, danger: true,
  command: () => commandLine('job cancel', [id]),
  work: () => call('DELETE', `/v1/jobs/${encodeURIComponent(id)}`),
});

// copiesOf lists the work that a guest's status reports and that no request owns.
const copiesOf = ({ name, owner, replica, filling, arriving }) =>
  [[t.resyncJob, replica?.state === 'resync' && replica], [t.streamJob, filling], [t.memoryFollows, arriving]]
    .filter(([, copy]) => copy).map(([operation, { progress }]) => ({ operation, progress, vm: name, node: owner }));

export function RunningJobs({ pair: { status: { vms, dr } }, may }) {
  const { value, error } = useList('/v1/jobs', 1500), all = [...value ?? [], ...vms.flatMap(copiesOf)];
  const titleOf = job => [vms.find(guest => guest.uuid === job.vm)?.name ?? dr?.find(copy => copy.uuid === job.vm)?.vm ?? job.vm ?? job.account, job.operation]
    .filter(Boolean).join(': ');
  return html`<h1>${t.jobsPage}</h1>
    <${Card} title=${t.inProgress} error=${error} empty=${value && !all.length && t.noJobs}>
      ${all.map(job => html`<${Item} name=${titleOf(job)}
        details=${[[job.started ? t.since(job.node, moment(job.started)) : t.on(job.node), job.user, t.phases[job.phase] ?? job.phase]]}
        actions=${[job.id && may('administer') && [t.cancelJob, () => cancel(job)]]}>
        <${Bar} part=${job.progress || undefined} label=${job.operation} />
      <//>`)}
    <//>
    <${FinishedJobs} titleOf=${titleOf} />`;
}
