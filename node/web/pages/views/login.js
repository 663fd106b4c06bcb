// The login form: a password with its second factor, or single sign-on.
import { html, useEffect, useRef, useState } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { Code, Failure, Field, submitted } from '../parts/bits.js';
import { t } from '../words.js';

// DeviceLogin waits until the user has confirmed a code at the provider.
function DeviceLogin({ prompt, enter, end }) {
  useEffect(() => {
    const left = new AbortController();
    const later = () => setTimeout(() => call('POST', '/sso/poll', undefined, left.signal)
      .then(who => who ? enter(who) : later(), error => left.signal.aborted || end(error)), 2000);
    later();
    return () => left.abort();
  }, [prompt]);
  return html`<p role="status">${t.confirmDeviceCode}</p>
    <${Code} text=${prompt.user_code} />
    <a href=${prompt.url} target="_blank" rel="noreferrer">${t.openProvider(new URL(prompt.url).host)}</a>
    <button type="button" onClick=${() => end()}>${t.cancel}</button>`;
}

export function Login({ enter, failure, notice }) {
  const [attempt, setAttempt] = useState({ error: failure }), [methods, setMethods] = useState({});
  const [needsCode, setNeedsCode] = useState(false), [prompt, setPrompt] = useState(), form = useRef();
  useEffect(() => {
    document.title = `${t.logIn} · vmctl`;
    call('GET', '/session/methods').then(setMethods, () => {});
  }, []);
  useEffect(() => { setAttempt({ error: failure }); }, [failure]);
  useEffect(() => { form.current.elements.code?.focus(); }, [needsCode]);
  const end = error => { setPrompt(); setAttempt({ error }); };
  const logIn = values => {
    setAttempt({ busy: true });
    call('POST', '/session', values).then(enter, error => {
      if (error.code !== 'code-required' || needsCode) return end(error);
      setNeedsCode(true);
      return end();
    });
  };
  const signOn = () => {
    setAttempt({ signingOn: true });
    call('POST', '/sso/begin').then(next => { end(); return next.user_code ? setPrompt(next) : location.assign(next.url); }, end);
  };
  const ssoFailure = t.ssoFailures[attempt.error?.code];
  return html`<main class="login">
    <form class="card stack" ref=${form} onSubmit=${submitted(logIn)}>
      <h1 class="brand"><img src="icon.svg" alt="" />vmctl</h1>
      ${notice && html`<p class="note warn">${notice}</p>`}
      ${prompt ? html`<${DeviceLogin} ...${{ prompt, enter, end }} />` : html`
        <${Field} label=${t.name} name="name" autocomplete="username" required autofocus />
        <${Field} label=${t.password} name="secret" type="password" autocomplete="current-password" required />
        ${needsCode && html`<${Field} label=${t.oneTimeCode} hint=${t.oneTimeCodeHint} name="code" autocomplete="one-time-code" />`}
        <${Failure} error=${ssoFailure ? { message: ssoFailure } : attempt.error} />
        <button class="primary" disabled=${attempt.busy}>${t.logIn}</button>
        ${methods.sso && html`<button type="button" disabled=${attempt.signingOn} onClick=${signOn}>${t.useSSO}</button>`}
        <small>${t.noPassword} <code>vmctl console enable</code></small>`}
    </form>
  </main>`;
}
