// API client. A failed call throws an Error that carries the API's message and hint.
import { endSession } from './session.js';
import { t } from '../words.js';

let user; // the header for actFor, once somebody is logged in

// actFor names the user for whom the page is drawn. The console then refuses its calls under another user's cookie.
export function actFor({ name, role }) { user = { 'Vmctl-User': String(new URLSearchParams({ name, role })) }; }

let logout; // pending from the start of a logout until that has failed, because the agent would log each later call as an intruder's

export async function logOut() {
  const sent = request('DELETE', '/session'), failed = Promise.withResolvers();
  logout = failed.promise;
  await sent.catch(error => {
    logout = undefined;
    failed.resolve();
    throw error;
  });
}

const failure = said => Object.assign(new Error(said.message), said);

export const ofGuest = (name, ...more) => '/v1/vms/' + [name, ...more].map(encodeURIComponent).join('/');

const headersFor = ({ node, detach, name, ifGuest } = {}) => ({
  ...user, ...node && { 'Vmctl-Node': node }, ...detach && { 'Vmctl-Detach': 'true' }, ...name && { 'Vmctl-Call': name },
  ...ifGuest && { 'Vmctl-If-Guest': String(new URLSearchParams(ifGuest)) },
});

// request sends a call. routing may name the node that serves it, and detach it from this page.
// A call that routing gives a name is detached too, and can be cancelled by that name. With ifGuest, the agent refuses
// the call if the guest no longer has those values.
export async function request(method, path, body, signal, routing) {
  let answer;
  if (logout) await logout;
  try {
    answer = await fetch(path, { method, signal, headers: headersFor(routing), body: body === undefined ? body : JSON.stringify(body) });
  } catch (error) {
    throw error.name === 'AbortError' ? error : new Error(t.noAnswer);
  }
  if (answer.ok) return answer;
  if (answer.status === 401 && user) endSession();
  const said = await answer.json().catch(() => null);
  throw failure(said?.error ?? { message: t.refused(answer.status) });
}

export const call = async (...what) => (await request(...what)).json();

// ifSame is the routing of a call that is meant for a guest with the name and the run state that the page has shown.
export const ifSame = ({ name, run }) => ({ ifGuest: { name, run: Boolean(run) } });

// ifUnchanged is like ifSame, for a call that also depends on the guest's settings.
export const ifUnchanged = guest => ({ ifGuest: { ...ifSame(guest).ifGuest, revision: guest.revision ?? '' } });

export const ifAbsent = { ifGuest: { exists: false } };

// stream passes each line of a newline-delimited JSON response to each, and returns the last line.
export async function stream(method, path, body, signal, each, routing) {
  const reader = (await request(method, path, body, signal, routing)).body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '', last;
  for (let piece; !(piece = await reader.read()).done;) {
    const lines = (rest + piece.value).split('\n');
    rest = lines.pop();
    for (const line of lines) {
      last = JSON.parse(line);
      if (last.error) throw failure(last.error);
      each(last);
    }
  }
  return last;
}

// upload stores a file on a node. It uses XMLHttpRequest, because fetch reports no progress.
export const upload = (file, node, signal, onSent, path, query = {}) => new Promise((done, fail) => {
  const sender = Object.assign(new XMLHttpRequest(), { responseType: 'json' });
  sender.open('PUT', `${path}?${new URLSearchParams({ name: file.name, ...query })}`);
  Object.entries(headersFor({ node })).forEach(header => sender.setRequestHeader(...header));
  sender.upload.onprogress = ({ loaded }) => onSent(loaded);
  sender.onloadend = () => sender.status === 200 ? done(sender.response)
    : fail(failure(sender.response?.error ?? { message: sender.status ? t.refused(sender.status) : t.noAnswer }));
  signal.addEventListener('abort', () => sender.abort());
  sender.send(file);
});

export const lineOf = (name, which) => `wss://${location.host}/lines/${encodeURIComponent(name)}/${which}`;
