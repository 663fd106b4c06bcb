//go:build long

package node_test

import "testing"

// TestPairFindsItselfAfterSwappingAddresses restarts both hosts with each other's address, as a DHCP server that has lost its leases may.
func TestPairFindsItselfAfterSwappingAddresses(t *testing.T) {
	t.Parallel()
	a, b := startPair(t)
	for range 2 {
		waitForPeers(t, a, b)
		a.stop()
		b.stop()
		a.config.Listen, b.config.Listen = b.config.Listen, a.config.Listen
		a, b = runAgent(t, a.config), runAgent(t, b.config)
		a.awaitPeerAt(t, b.addr)
		b.awaitPeerAt(t, a.addr)
	}
}
