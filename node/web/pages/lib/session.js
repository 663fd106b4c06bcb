// Ties the page to one session. The page is loaded anew when that ends, so that the next user inherits no dialog, result or filter.

let holds = 0;
let hasEnded = false;
let isLeaving = false;
let onHeldEnd = () => {};

export function discardPage() {
  if (isLeaving) return;

  isLeaving = true;
  document.body.replaceChildren();
  location.reload();
}

/** endSession reports whether the page stays for now; see outlastSession. */
export function endSession() {
  hasEnded = true;
  if (holds === 0) {
    discardPage();
    return false;
  }

  onHeldEnd();
  return true;
}

/**
 * whenPageOutlastsSession names the function that must then hide what the session has shown.
 * @param {() => void} hide
 */
export function whenPageOutlastsSession(hide) {
  onHeldEnd = hide;
}

/**
 * outlastSession keeps the page until work is done. It is for a result that cannot be fetched again.
 * @param {() => Promise<unknown>} work
 */
export async function outlastSession(work) {
  holds++;
  try {
    await work();
  } finally {
    holds--;
    if (hasEnded) endSession();
  }
}

/**
 * askBeforeLeaving has the browser ask before a reload or a close of the page loses something.
 * @param {() => boolean} wouldLose
 */
export function askBeforeLeaving(wouldLose) {
  addEventListener('beforeunload', event => {
    if (!isLeaving && wouldLose()) event.preventDefault();
  });
}
