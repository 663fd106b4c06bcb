package sim

import "time"

// drawRace returns faults that provoke a race around a failover. The basic race isolates one node
// until the other is about to take its guests over. It then reconnects the nodes while the failover
// request (Claim) is on its way to the witness, and sometimes restarts a node or the witness.
func (w *world) drawRace(at time.Duration) []Fault {
	a := w.rng.IntN(nodes)
	b, witness := 1-a, nodes
	window := w.timing.LeaseExpiryWait()
	switch w.rng.IntN(6) {
	case 0, 1:
		return w.restartRace(at, a, b, witness)
	case 2:
		return w.staleClaimRace(at, a, b, witness)
	case 3:
		return w.incarnationRace(at, a, b, witness)
	}
	reconnect := time.Duration(w.between(window-200*time.Millisecond, window+900*time.Millisecond))
	list := []Fault{
		{At: at, Kind: CutLink, Where: a, Other: witness, For: time.Duration(w.between(window, 3*window))},
		{At: at, Kind: CutLink, Where: a, Other: b, For: reconnect},
	}
	if w.chance(0.7) {
		lag := time.Duration(w.between(100*time.Millisecond, 2*time.Second))
		from, to := b, witness
		if w.chance(0.5) {
			from, to = to, from
		}
		list = append(list, Fault{At: at + reconnect - time.Duration(w.between(0, time.Second)), Kind: LaggyLink, Where: from, Other: to, For: lag})
	}
	if w.chance(0.5) {
		list = append(list, Fault{At: at, Kind: StaleClock, Where: []int{b, witness}[w.rng.IntN(2)], For: 2 * window})
	}
	if w.chance(0.5) {
		list = append(list, Fault{
			At: at + reconnect + time.Duration(w.between(-300*time.Millisecond, 900*time.Millisecond)), Kind: CrashAgent,
			Where: []int{a, b, witness}[w.rng.IntN(3)], For: time.Duration(w.between(time.Millisecond, 500*time.Millisecond)),
		})
	}
	return list
}

// restartRace returns faults that test whether a restarted witness honours the leases that it
// granted before. The nodes are cut off from each other, so that only the witness renews the
// owner's lease. The witness then restarts and loses contact with the owner.
func (w *world) restartRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	return []Fault{
		{At: at, Kind: CutLink, Where: a, Other: b, For: 3 * window},
		{At: at + window, Kind: CutLink, Where: a, Other: witness, For: 2 * window},
		{At: at + window + time.Duration(w.between(0, 300*time.Millisecond)), Kind: CrashAgent, Where: witness, For: 10 * time.Millisecond},
	}
}

// staleClaimRace returns faults that test whether a refused failover request (Claim) stays refused.
// The owner reaches the witness just before the Claim, so the witness refuses it. A duplicate of
// the Claim arrives later, when only the standby renews the owner's lease.
func (w *world) staleClaimRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	reconnect := window + time.Duration(w.between(100*time.Millisecond, 500*time.Millisecond))
	again := reconnect + time.Duration(w.between(50*time.Millisecond, 500*time.Millisecond))
	list := []Fault{
		{At: at, Kind: CutLink, Where: a, Other: b, For: again},
		{At: at, Kind: CutLink, Where: a, Other: witness, For: reconnect - time.Duration(w.between(0, 200*time.Millisecond))},
		{At: at + window, Kind: DuplicateLink, Where: b, Other: witness, For: time.Duration(w.between(window, 3*window))},
		{At: at + again, Kind: CutLink, Where: a, Other: witness, For: 3 * window},
	}
	if w.chance(0.5) {
		list = append(list, Fault{At: at + again, Kind: CrashAgent, Where: witness, For: 10 * time.Millisecond})
	}
	return list
}

// incarnationRace returns faults that test whether an agent ignores acknowledgements meant for its
// predecessor. The owner's agent restarts twice while acknowledgements are delayed, so that two
// processes use the same heartbeat numbers. The owner is then isolated.
func (w *world) incarnationRace(at time.Duration, a, b, witness int) []Fault {
	window := w.timing.LeaseExpiryWait()
	second := at + time.Second + time.Duration(w.between(200*time.Millisecond, time.Second))
	return []Fault{
		{At: at, Kind: CutLink, Where: a, Other: witness, For: 4 * window},
		{At: at + 900*time.Millisecond, Kind: DuplicateLink, Where: b, Other: a, For: time.Duration(w.between(200*time.Millisecond, 2*time.Second))},
		{At: at + time.Second, Kind: CrashAgent, Where: a, For: 5 * time.Millisecond},
		{At: second, Kind: CrashAgent, Where: a, For: 5 * time.Millisecond},
		{At: second + time.Duration(w.between(0, time.Second)), Kind: CutLink, Where: a, Other: b, For: 2 * window},
	}
}
