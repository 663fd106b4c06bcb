// Ties the page to one session. The page is loaded anew when that ends, so that the next user inherits no dialog, result or filter.

let holds = 0;
let hasEnded = false;
let isLeaving = false;

export function endSession() {
  hasEnded = true;
  if (holds > 0 || isLeaving) return;

  isLeaving = true;
  document.body.replaceChildren();
  location.reload();
}

/**
 * outlastSession keeps the page until work is done. It is for a change that ends the user's own session, and has a result to show.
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
