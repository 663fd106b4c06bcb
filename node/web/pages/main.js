// Entry point: establishes the session and selects the view.
import { html, render, useEffect, useState } from './lib/ui.js';
import { actFor, call, logOut } from './lib/api.js';
import { usePair } from './lib/pair.js';
import { useRoute } from './lib/route.js';
import { discardPage, endSession, whenPageOutlastsSession } from './lib/session.js';
import { Boundary } from './parts/boundary.js';
import { isEnrolled } from './parts/factor.js';
import { Frame } from './parts/frame.js';
import { Secrets, waiting } from './parts/secret.js';
import { sections } from './parts/sections.js';
import { Access } from './views/access.js';
import { Account } from './views/account.js';
import { Backups } from './views/backups.js';
import { Checks } from './views/checks.js';
import { Create } from './views/create.js';
import { Guest } from './views/guest.js';
import { Guests } from './views/guests.js';
import { Hosts } from './views/hosts.js';
import { RunningJobs } from './views/jobs.js';
import { Login } from './views/login.js';
import { Pair } from './views/pair.js';
import { Report } from './views/report.js';
import { Sites } from './views/sites.js';
import { Timeline } from './views/timeline.js';
import { Upgrade } from './views/upgrade.js';
import { t } from './words.js';
import { account } from './words/account.js';
import { checks, upgrade } from './words/hosts.js';
import { report } from './words/report.js';
import { sites } from './words/sites.js';

const views = {
  guests: Guest, new: Create, access: Access, account: Account, jobs: RunningJobs,
  hosts: sections('hosts', [
    { path: '', label: t.hosts, View: Hosts },
    { path: 'checks', label: checks.tab, View: Checks },
    { path: 'upgrade', label: upgrade.tab, View: Upgrade },
  ]),
  timeline: sections('timeline', [
    { path: '', label: t.timeline, View: Timeline },
    { path: 'report', label: report.tab, View: Report },
  ]),
  backups: sections('backups', [
    { path: '', label: t.backups, View: Backups },
    { path: 'sites', label: sites.tab, View: Sites },
  ]),
};
const roles = ['look', 'operate', 'administer'];

function Inside({ who, leave }) {
  const pair = usePair();
  const [page, name, tab] = useRoute();
  const View = page === 'guests' && !name ? Guests : Object.hasOwn(views, page) ? views[page] : Pair;
  const may = role => roles.indexOf(who.role) >= roles.indexOf(role);
  return html`<${Frame} ...${{ who, leave, pair, page, name, may }}>
    ${pair.status && html`<${Boundary} key=${`${page}/${name}`}><${View} ...${{ pair, may, name, tab, who }} /><//>`}
  <//>`;
}

// arrive redeems the one-time link from `vmctl console enable`, or fetches the existing session.
// A failed single sign-on returns with its error code in the address.
function arrive() {
  const code = location.hash.slice(1);
  if (Object.hasOwn(t.ssoFailures, code)) {
    history.replaceState(null, '', '#/');
    return call('GET', '/session').then(who => who ?? Promise.reject({ code }));
  }
  const secret = location.hash.match(/^#link=(\w+)$/)?.[1];
  if (!secret) return call('GET', '/session');
  history.replaceState(null, '', '#/');
  return call('POST', '/session', { secret });
}

// The next user begins on the start page.
async function leave() {
  await logOut();
  history.replaceState(null, '', '#/');
  discardPage();
}

function Console() {
  const [who, setWho] = useState();
  const [failure, setFailure] = useState();
  // A page whose session has ended stays only for a secret that is not stored yet. Its phase is then 'ended', and 'back' once the same user has logged in.
  const [phase, setPhase] = useState();
  const hasSecret = waiting.use().length > 0;
  const enter = person => {
    if (!who) {
      if (person) actFor(person);
      setWho(person);
    } else if (person?.name === who.name && person.role === who.role) {
      setPhase('back');
    } else {
      discardPage();
    }
  };
  const enterByAddress = () => arrive().then(enter, error => { setFailure(error); setWho(was => was ?? null); });
  useEffect(() => {
    whenPageOutlastsSession(() => setPhase(was => was ?? 'ended'));
    enterByAddress();
  }, []);
  useEffect(() => {
    // A login link begins another session, so a page that has one is loaded anew.
    const onLink = () => location.hash.startsWith('#link=') && (!who || endSession()) && enterByAddress();
    addEventListener('hashchange', onLink);
    return () => removeEventListener('hashchange', onLink);
  }, [who]);
  if (isEnrolled.use() || phase === 'back') return html`<${Secrets} />`;
  if (phase) return hasSecret && html`<${Login} ...${{ enter, failure }} notice=${account.secretWaits(who.name)} />`;
  if (who === undefined) return null;
  if (!who) return html`<${Login} ...${{ enter, failure }} />`;
  return html`<${Inside} who=${who} leave=${leave} /><${Secrets} />`;
}

document.documentElement.lang = t.language;
render(html`<${Console} />`, document.getElementById('console'));
