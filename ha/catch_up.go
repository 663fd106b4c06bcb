package ha

// catchUp stores the owner's record from a standby's pre-vote, if the witness has missed it. That equals a late heartbeat whose
// answer is lost, so it grants no lease. See "A witness that has missed a change" in ha/DESIGN.md.
func (w *Witness) catchUp(m FailoverPreVote) {
	r := m.Record
	if r.Guest != m.Guest || r.Gone || r.Standby != m.From || r.Arbiter != w.self {
		return
	}

	g := w.find(m.Guest)
	if g != nil && !r.succeeds(g.rec) && !w.mutant.has(mutantCatchUpWithAnyRecord) {
		return
	}
	if w.acceptSeq(m.From, m.Boot, m.Seq) { // an overtaken message could bring a removed guest back
		w.add(m.Guest).adopt(r)
	}
}

// succeeds reports whether r is a later version of a record, within the same pair of nodes. A node that has been replaced as
// the standby knows nothing of the guest any more.
func (r GuestRecord) succeeds(earlier GuestRecord) bool {
	hasSameRoles := r.Owner == earlier.Owner && r.Standby == earlier.Standby
	hasSwappedRoles := r.Owner == earlier.Standby && r.Standby == earlier.Owner && r.Epoch > earlier.Epoch
	return r.newerThan(earlier) && !earlier.Gone && (hasSameRoles || hasSwappedRoles)
}
