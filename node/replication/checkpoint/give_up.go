package checkpoint

// GiveUpPeer lets the guest's writes continue without waiting for a new link; see mirror.Replicator.GiveUpPeer.
func (p *Protector) GiveUpPeer() {
	if p.replicator != nil {
		p.replicator.GiveUpPeer()
	}
}
