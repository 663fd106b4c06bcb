package mirror

import (
	"context"
	"time"
)

// progressInterval is how often OnChange is called during a resync.
const progressInterval = 250 * time.Millisecond

// callbackLoop runs the callbacks in Options one at a time and in order. The replica is therefore
// never marked outdated (Options.MarkReplicaOutdated) while an earlier call that marks it in sync
// (Options.MarkReplicaInSync) is still running.
func (r *Replicator) callbackLoop(ctx context.Context) {
	const minBackoff, maxBackoff = 50 * time.Millisecond, time.Second
	pause := minBackoff // backoff after a failed callback
	var reported State
	for ctx.Err() == nil {
		reported = r.reportState(reported)
		call, wait, changed := r.nextCallback(time.Now())
		if call == nil {
			pause = minBackoff
			r.sleep(ctx, wait)
			continue
		}
		if err := call(ctx); err == nil {
			pause = minBackoff
			continue
		}
		// Ignore r.wake here: every guest write may signal it, which would defeat the backoff.
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(pause):
		}
		pause = min(2*pause, maxBackoff)
	}
}

func (r *Replicator) sleep(ctx context.Context, wait time.Duration) {
	timer := time.NewTimer(wait)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-r.wake:
	case <-timer.C:
	}
}

// reportState calls OnChange if the state differs from last, and returns the current state.
func (r *Replicator) reportState(last State) State {
	now := r.State()
	now.UnacknowledgedWrites = 0 // ignore this field, which changes with every write
	if now != last && r.opts.OnChange != nil {
		r.opts.OnChange(now)
	}
	return now
}

// nextCallback returns the callback to run now, or else how long to wait. changed is closed when
// the result may have changed.
func (r *Replicator) nextCallback(now time.Time) (call func(context.Context) error, wait time.Duration, changed <-chan struct{}) {
	r.mu.Lock()
	defer r.mu.Unlock()
	changed = r.changed
	switch l := r.link; {
	case r.closed:
		return nil, time.Hour, changed
	case l != nil && l.mismatch && l.ctx.Err() == nil:
		return func(ctx context.Context) error { return r.degradeAfterMismatch(ctx, l) }, 0, changed
	case l != nil && r.bitmap.isClean() && !l.ready:
		round := l.round
		return func(context.Context) error { return r.declareInSync(l, round) }, 0, changed
	case l != nil && !r.bitmap.isClean():
		return nil, progressInterval, changed
	case l == nil && !r.outdated && r.mustDegrade:
		return r.degrade, 0, changed
	case l == nil && !r.outdated && r.stalled.count > 0:
		if wait := max(r.opts.AckTimeout-now.Sub(r.stalled.since), r.linkDueAt.Sub(now)); wait > 0 && !r.isPeerGivenUp {
			return nil, wait, changed
		}
		return r.degrade, 0, changed
	}
	return nil, time.Hour, changed
}

// declareInSync calls Options.MarkReplicaInSync after a complete resync. It first waits until the peer has
// durably marked its disks consistent and discarded their content from before the resync.
func (r *Replicator) declareInSync(l *link, round int) error {
	ctx, cancel := context.WithTimeout(l.ctx, 10*time.Second)
	defer cancel()
	if err := l.awaitConsistent(ctx); err != nil {
		return err
	}
	if !r.clearOutdated(l, round) {
		return nil
	}
	l.requestGeneration()
	if err := r.opts.MarkReplicaInSync(ctx); err != nil {
		r.log.Warn("replica is in sync, but that could not be recorded", "error", err)
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link == l && l.round == round {
		l.ready = true
		r.log.Info("replica is in sync")
	}
	return nil
}

// clearOutdated clears r.outdated after a resync and returns true. It returns false if l is no
// longer the current connection to the peer, or if another resync is needed. From here on the
// replica may be eligible for failover, even if Options.MarkReplicaInSync fails, so a lost connection requires
// a new Options.MarkReplicaOutdated call.
func (r *Replicator) clearOutdated(l *link, round int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link != l || l.round != round || !r.bitmap.isClean() || l.mismatch {
		return false
	}
	r.outdated, r.maybeInconsistent = false, false
	return true
}

// degrade calls Options.MarkReplicaOutdated to mark the replica outdated. If that succeeds, the stalled guest
// writes complete.
func (r *Replicator) degrade(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, r.opts.MarkOutdatedTimeout)
	defer cancel()
	began := time.Now()
	if err := r.opts.MarkReplicaOutdated(ctx); err != nil {
		r.log.Error("lost the partner and cannot mark the replica outdated; guest writes are blocked", "error", err)
		return err
	}
	r.log.Warn("replica is outdated; the guest continues without replication", "took", time.Since(began))
	r.mu.Lock()
	defer r.mu.Unlock()
	r.outdated = true
	r.broadcast()
	return nil
}

// MarkReplicaOutdated records that the replica is durably outdated, as after a successful
// Options.MarkReplicaOutdated call. It does nothing while the peer is connected, because losing that connection
// requires its own MarkReplicaOutdated call.
func (r *Replicator) MarkReplicaOutdated() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.link == nil && !r.outdated {
		r.outdated = true
		r.broadcast()
	}
}

// ExpectLink lets writes wait for the next link for this long, even if that is more than Options.AckTimeout.
func (r *Replicator) ExpectLink(within time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.linkDueAt = time.Now().Add(within)
}

// GiveUpPeer tells the replicator that the peer is down. Until the next link, a write that has no link marks the
// replica outdated at once, instead of after Options.AckTimeout.
func (r *Replicator) GiveUpPeer() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.isPeerGivenUp = true
	r.wakeCallbackLoop()
}

// Degrade marks the replica outdated as if a write had waited for it, and returns when that is done or ctx has ended. No link
// may be attached.
func (r *Replicator) Degrade(ctx context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.mustDegrade = true
	r.wakeCallbackLoop()
	for !r.outdated && !r.closed && ctx.Err() == nil {
		changed := r.changed
		r.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		r.mu.Lock()
	}
	r.mustDegrade = false
}
