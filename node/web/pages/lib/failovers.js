// Reconstructs failovers from a list of events.

const before = 120e3, after = 600e3;
const claims = ['asking', 'claiming', 'witness-refuses', 'no-witness', 'fence-delayed', 'fencing', 'fence-failed'];
const runs = ['guest-resumed', 'guest-started'];
const failures = ['recovery-failed', 'recovery-left'];
const starts = ['recovery-waits', 'recovery-starts', 'recovery-retry', 'resume-failed', ...runs, ...failures];

const verdictOf = event => event.kind === 'decision' && event.detail?.verdict;

// The event log keeps the messages of earlier versions, and the peer may still run one, so these
// patterns match the old wording as well as the current one.
const switchoverText = /handed it over|switched over from|confirms the switchover/;
const silenceText = /(?:not heard|silent|unreachable) for ([\d.]+) s/;

// A switchover ends with the same verdict as a failover; only the message tells them apart.
const isTurn = event => ['took-over', 'promoted'].includes(verdictOf(event)) && !switchoverText.test(event.message);

// failoversIn returns the failovers, newest first, each with the steps that the new owner logged.
export function failoversIn(events) {
  return events.filter(isTurn).reverse().map(turn => {
    const near = events.filter(event => event.node === turn.node && event.at > turn.at - before && event.at < turn.at + after);
    const earlier = near.filter(event => event.sequence < turn.sequence && event.vm === turn.vm);
    const later = near.filter(event => event.sequence > turn.sequence && event.vm === turn.vm && starts.includes(event.kind));
    const last = later.findIndex(event => runs.includes(event.kind) || failures.includes(event.kind));
    const claimed = earlier.slice(earlier.findLastIndex(event => !claims.includes(verdictOf(event)) && verdictOf(event)) + 1).filter(verdictOf);
    // The alarm may be logged just after the claim, because the same timeout triggers both.
    const lost = near.findLast(event => event.kind === 'peer-lost' && event.at < turn.at + 1000);
    const silence = Number(lost?.message.match(silenceText)?.[1]);
    const steps = [...lost ? [lost] : [], ...claimed, turn, ...last < 0 ? later : later.slice(0, last + 1)].sort((a, b) => a.sequence - b.sequence);
    const [, from, third] = turn.message.match(/from (\S+?): (.*)/) ?? [];
    return {
      turn, steps, from, third, claimed, byHand: verdictOf(turn) === 'promoted',
      silentSince: silence ? lost.at - silence * 1000 : undefined,
      running: runs.includes(later[last]?.kind) ? later[last] : undefined,
    };
  });
}
