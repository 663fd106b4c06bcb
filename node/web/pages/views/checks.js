// The self-test and doctor of each host, and the support archive.
import { html, shared } from '../lib/ui.js';
import { call, request } from '../lib/api.js';
import { commandLine } from '../lib/command.js';
import { toneOfFinding, triage } from '../lib/findings.js';
import { moment } from '../lib/format.js';
import { run } from '../lib/jobs.js';
import { Badge, withCode } from '../parts/bits.js';
import { Card, detached, operate, useList } from '../parts/operate.js';
import { t } from '../words.js';
import { checks } from '../words/hosts.js';

/**
 * @import { Finding } from '../lib/findings.js'
 * @import { May, Pair } from '../lib/types.js'
 */

/** @param {Finding} finding */
const line = finding => html`<li>
  <${Badge} tone=${toneOfFinding(finding)}>${checks.grades[toneOfFinding(finding)]}<//>
  <div><strong>${finding.subject}:</strong> ${finding.found}${finding.advice && html`<small>${withCode(finding.advice)}</small>`}</div>
</li>`;

/** @param {{ findings: Finding[] }} props */
function Findings({ findings }) {
  const { open, passed } = triage(findings);

  return html`
    ${open.length > 0 && html`<ul class="findings">${open.map(line)}</ul>`}
    <details><summary>${checks.passed(passed.length, findings.length)}</summary><ul class="findings">${passed.map(line)}</ul></details>`;
}

/** @param {string} node */
const runSelftest = node => operate({
  title: checks.selftestOf(node),
  text: checks.selftestText,
  verb: checks.runSelftest,
  command: () => commandLine('selftest', [], { node }),
  work: async (_, tell) => {
    const report = await detached('/v1/node/selftest', undefined, tell, { node });
    if (report.verdict === 'failed') throw new Error(checks.selftestFailed);
    return { text: checks.passed(triage(report.checks).passed.length, report.checks.length) };
  },
});

/** @param {{ node: string, admin: boolean }} props */
function Selftest({ node, admin }) {
  const { value: report, error } = useList('/v1/node/selftest', 10000, node);
  const hasRun = report?.checks?.length > 0;

  return html`<${Card} title=${checks.selftestOf(node)} error=${error} actions=${admin && [[checks.runSelftest, () => runSelftest(node)]]}>
    ${report && html`<p class="quiet">${hasRun ? checks.ranAt(moment(report.time)) : checks.noSelftest}</p>`}
    ${hasRun && html`<${Findings} findings=${report.checks} />`}
  <//>`;
}

// examinations has doctor's latest result for each node, so that it is still there after a visit to another page.
const examinations = shared({});

/**
 * Doctor runs only on request, because it starts QEMU.
 * @param {{ node: string }} props
 */
function Doctor({ node }) {
  const latest = examinations.use()[node];
  const title = checks.doctorOf(node);
  const examine = () => run({ title, cancellable: true }, async (/** @type {unknown} */ _, /** @type {AbortSignal} */ signal) => {
    const findings = await call('GET', '/v1/node/doctor?cluster=true', undefined, signal, { node });
    examinations.set({ ...examinations.get(), [node]: { findings, time: Date.now() } });
  });

  return html`<${Card} title=${title} actions=${[[checks.runDoctor, examine]]}>
    <p class="quiet">${latest ? checks.ranAt(moment(latest.time)) : checks.noDoctor}</p>
    ${latest && html`<${Findings} findings=${latest.findings} />`}
  <//>`;
}

const downloadArchive = () => run({ title: checks.support }, async () => {
  const answer = await request('GET', '/support-archive');
  const link = document.createElement('a');
  link.href = URL.createObjectURL(await answer.blob());
  link.download = answer.headers.get('Content-Disposition')?.split('filename=')[1] ?? '';
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60000);

  return { text: link.download, warnings: new URLSearchParams(answer.headers.get('Vmctl-Warnings') ?? '').getAll('text') };
});

/** @param {{ pair: Pair, may: May }} props */
export function Checks({ pair, may }) {
  const admin = may('administer');
  const cardsOf = (/** @type {string} */ node) => html`<${Selftest} ...${{ node, admin }} />${admin && html`<${Doctor} node=${node} />`}`;

  return html`<h1>${checks.tab}</h1>
    <div class="halves">
      ${pair.hosts.map(({ name, reachable }) => html`<div key=${name} class="stack">
        ${reachable ? cardsOf(name) : html`<${Card} title=${name}><p><${Badge} tone="bad">${t.silent}<//></p><//>`}
      </div>`)}
    </div>
    ${admin && html`<${Card} title=${checks.support} actions=${[[checks.download, downloadArchive]]}><p class="quiet">${checks.supportText}</p><//>`}`;
}
