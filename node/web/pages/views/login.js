// The password login form.
import { html, useEffect, useState } from '../lib/ui.js';
import { call } from '../lib/api.js';
import { Failure, Field, submitted } from '../parts/bits.js';
import { t } from '../words.js';

export function Login({ enter, failure }) {
  const [attempt, setAttempt] = useState({});
  useEffect(() => { document.title = `${t.logIn} · vmctl`; }, []);
  const logIn = values => {
    setAttempt({ busy: true });
    call('POST', '/session', values).then(enter, error => setAttempt({ error }));
  };
  return html`<main class="login">
    <form class="card stack" onSubmit=${submitted(logIn)}>
      <h1 class="brand"><img src="icon.svg" alt="" />vmctl</h1>
      <${Field} label=${t.name} name="name" autocomplete="username" required autofocus />
      <${Field} label=${t.password} name="secret" type="password" autocomplete="current-password" required />
      <${Failure} error=${attempt.error ?? failure} />
      <button class="primary" disabled=${attempt.busy}>${t.logIn}</button>
      <small>${t.noPassword} <code>vmctl console enable</code></small>
    </form>
  </main>`;
}
