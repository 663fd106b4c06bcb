// Routing by URL fragment, which the browser never sends to the server.
import { shared } from './ui.js';

const hash = shared(location.hash);
addEventListener('hashchange', () => hash.set(location.hash));

export const to = (...steps) => '#/' + steps.map(encodeURIComponent).join('/');
export const go = (...steps) => { location.hash = to(...steps); };

// correctRoute gives the present page another address. That is no navigation, so a dialog stays open.
export function correctRoute(...steps) {
  history.replaceState(null, '', to(...steps));
  hash.set(location.hash);
}

export function useRoute() {
  const steps = hash.use().startsWith('#/') ? hash.get().slice(2).split('/') : [''];
  try {
    return steps.map(decodeURIComponent);
  } catch {
    return [''];
  }
}
